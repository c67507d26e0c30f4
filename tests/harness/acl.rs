//! The ACL users of `lock-runtime/docs/redis-acl.md`.

use std::collections::HashMap;

use crate::server::RedisServer;

const PAGE: &str = include_str!("../../lock-runtime/docs/redis-acl.md");

/// Returns the words of the `ACL SETUSER` command under a heading of the page.
///
/// # Panics
///
/// If the page has no such heading or command.
#[must_use]
pub fn acl_under(heading: &str) -> Vec<&'static str> {
    let (_, section) = PAGE
        .split_once(&format!("### {heading}\n"))
        .unwrap_or_else(|| panic!("the page has no heading {heading:?}"));
    let line = section
        .lines()
        .find(|line| line.starts_with("ACL SETUSER "))
        .expect("an ACL command");
    line.split_whitespace().collect()
}

/// Creates the ACL user with the permissions that all topologies need, plus the permissions that
/// `redis-acl.md` lists under the headings in `more`.
pub async fn create_user(servers: &[RedisServer], more: &[&str]) {
    let common = [
        "Exclusive locks",
        "Read locks, semaphores and fencing",
        "Wait queue",
    ];
    let all: Vec<_> = common
        .iter()
        .chain(more)
        .map(|heading| acl_under(heading))
        .collect();
    for server in servers {
        for line in &all {
            server.call::<()>(line).await;
        }
        server.allow_setinfo("locks").await;
    }
}

/// Asserts that the ACL log of each server is empty.
///
/// # Panics
///
/// If a server has denied a command.
pub async fn assert_nothing_denied(servers: &[RedisServer]) {
    for server in servers {
        let log: Vec<HashMap<String, redis::Value>> = server.call(&["ACL", "LOG"]).await;
        let denied = log
            .iter()
            .map(|entry| format!("{:?} {:?}", entry["object"], entry["client-info"]));
        assert_eq!(denied.collect::<Vec<_>>(), Vec::<String>::new());
    }
}

/// Adds the credentials of the user from [`create_user`] to a URL.
#[must_use]
pub fn as_user(url: &str) -> String {
    url.replacen("://", "://locks:password@", 1)
}
