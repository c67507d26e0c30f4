//! Finds the public item of `lock-runtime` that a piece of inline code in the manual names.
//!
//! `.ci/long packaged_docs` fails if a path here is wrong, or if the manual names an item that is
//! missing here.

/// Items, and their members that the manual names without the item.
///
/// A member with `()` is recognized only in a call, because its name has another meaning too.
const ITEMS: &[(&str, &str)] = &[
    ("Credentials", "valid_for"),
    (
        "Faults",
        "give_to go_down go_down_for recover slow_down take_away take_away_after take_away_at_poll",
    ),
    ("FinishOnCancelLayer", "give_up_after protect"),
    ("FromLockError", ""),
    ("IntoKey", "into_key"),
    ("Key", "as_str"),
    ("Lease", "is_lost lost()"),
    (
        "LockError",
        "held() is_busy is_done is_retryable is_unavailable",
    ),
    (
        "LockErrorKind",
        "AlreadyConfigured Busy Connect InvalidKey InvalidOption Lost NotConfigured Reentrant \
         Unavailable",
    ),
    ("LockGuard", "detach release()"),
    (
        "LockManager",
        "connect connect_lazy from_env inspect layer() list lock_all remove scope shutdown snapshot topology",
    ),
    (
        "LockManagerBuilder",
        "address_map build_on build_on_pool build_on_pooled connect_quorum connect_timeout \
         credentials fence_expiry native_release owner() prefix() replicas replicas_within \
         response_timeout watch_lock_order",
    ),
    (
        "LockRequest",
        "acquire() on_lost() release_on_cancel run() run_with_lease",
    ),
    ("Locks", "are_all"),
    ("OnDrop", ""),
    ("Problem", "done_is_ok name_key"),
    ("ReleaseOutcome", "NotHeld Unknown"),
    ("ScopeLayer", "finish_on_cancel"),
    ("StoreError", ""),
    ("StoreErrorKind", ""),
    ("Succeeded", ""),
    ("Unfinished", ""),
    ("key_part", ""),
    ("lock_key!", ""),
    ("set_global_manager", ""),
    ("skip", ""),
    ("skip_done", ""),
];

/// Like [`ITEMS`], for those that need a Cargo feature.
const OPTIONAL_ITEMS: &[(&str, &str)] = &[
    ("FinishOnCancelLayer", "grpc"),
    ("Tls", ""),
    ("actix::refuse", ""),
    ("axum::refuse", ""),
    ("record_gauges", ""),
];

/// The types of the variables that the manual uses throughout.
const VARIABLES: &[(&str, &str)] = &[
    ("error", "LockError"),
    ("guard", "Lease"),
    ("lock", "Lease"),
    ("locks", "LockManager"),
];

/// Returns the path of the item that `code` names, or of the last method that it calls.
pub(super) fn path_of(code: &str, has_all_features: bool) -> Option<String> {
    let code = without_arguments(code.strip_prefix("or_else = ").unwrap_or(code));
    let code = code.trim_end_matches('?').trim_end_matches(".await");
    if code.contains([' ', '<']) {
        return None;
    }
    let (receiver, last) = code.rsplit_once('.').unwrap_or(("", code));
    let last = last.trim_start_matches("lock_runtime::");
    let name = last.trim_end_matches("()");

    let find = |items: &[(&str, &str)]| {
        items.iter().find_map(|(item, members)| {
            let is_member = members.split(' ').any(|it| it == name || it == last);
            (is_member && !name.is_empty()).then(|| format!("{item}::{name}"))
        })
    };
    let names_item = |items: &[(&str, &str)]| {
        let owner = name.split("::").next().unwrap_or(name);
        items.iter().any(|(item, _)| [name, owner].contains(item))
    };
    if names_item(ITEMS) || (has_all_features && names_item(OPTIONAL_ITEMS)) {
        return Some(name.to_owned());
    }
    if let Some(path) = find(OPTIONAL_ITEMS) {
        return has_all_features.then_some(path);
    }
    find(ITEMS).or_else(|| {
        let (_, item) = VARIABLES.iter().find(|(it, _)| *it == receiver)?;
        Some(format!("{item}::{name}"))
    })
}

/// Removes everything between parentheses.
fn without_arguments(code: &str) -> String {
    let mut depth = 0;
    let is_outside = |character: &char| {
        depth -= i32::from(*character == ')');
        let is_outside = depth == 0;
        depth += i32::from(*character == '(');
        is_outside
    };
    code.chars().filter(is_outside).collect()
}

#[cfg(test)]
mod tests {
    use super::path_of;

    #[test]
    fn names_and_calls_lead_to_their_item() {
        for (code, path) in [
            ("LockManager", "LockManager"),
            ("LockManager::in_memory()", "LockManager::in_memory"),
            ("lock_key!(\"stock:<sku>\")", "lock_key!"),
            ("Busy", "LockErrorKind::Busy"),
            ("or_else = lock_runtime::axum::refuse", "axum::refuse"),
            (".replicas(n)", "LockManagerBuilder::replicas"),
            (
                "LockManager::builder().prefix(f(\"a.b\"))",
                "LockManagerBuilder::prefix",
            ),
            ("lock.key()", "Lease::key"),
            ("error.key()", "LockError::key"),
            ("guard.detach()", "LockGuard::detach"),
            ("guard.release().await", "LockGuard::release"),
            ("locks.remove(key, &token).await?", "LockManager::remove"),
            ("lost()", "Lease::lost"),
        ] {
            assert_eq!(path_of(code, true).as_deref(), Some(path), "{code}");
        }
    }

    #[test]
    fn options_events_and_items_of_other_crates_lead_nowhere() {
        for code in [
            "lost",
            "wait",
            "axum",
            "..",
            "Server::timeout",
            "Option<LockGuard>",
            "manager = self.locks",
        ] {
            assert_eq!(path_of(code, true), None, "{code}");
        }
    }

    #[test]
    fn optional_items_lead_nowhere_without_their_features() {
        for code in ["Tls::ca_pem", ".grpc()", "record_gauges"] {
            assert!(path_of(code, true).is_some(), "{code}");
            assert_eq!(path_of(code, false), None, "{code}");
        }
    }
}
