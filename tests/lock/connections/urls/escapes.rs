//! Guarantees 1 and 8: a URL that was copied from HTML or JSON with its escapes never locks in
//! another database, or without TLS.

use tests::server::RedisServer;

use super::{
    assert_accepted_everywhere, assert_locks_in, assert_rejected, assert_rejected_everywhere,
};

#[tokio::test]
async fn every_spelling_of_an_escape_is_rejected() {
    assert_rejected_everywhere(&[
        ("family=0&amp;ssl=true", &["`&amp;`", "`ssl`"]),
        ("family=0&AMP;SSL=True", &["`&amp;`", "`ssl`"]),
        ("family=0&amp;amp;amp;ssl=true", &["`&amp;`", "`ssl`"]),
        ("family=0 &amp; ssl=true", &["`&amp;`", "`ssl`"]),
        ("family=0&amp;\n  ssl=true", &["`&amp;`", "`ssl`"]),
        ("family=0&amp%3Bssl=true", &["`&amp%3b`", "`ssl`"]),
        ("family=0&#38;ssl=true", &["`&#38;`", "`ssl`"]),
        ("family=0&#038;use_tls", &["`&#38;`", "`use_tls`"]),
        ("family=0&#x26;ssl=true", &["`&#x26;`", "`ssl`"]),
        ("family=0&#X0026;ssl=true", &["`&#x26;`", "`ssl`"]),
        ("family=0&amp;#38;ssl=true", &["`&amp;`", "`ssl`"]),
        (r"timeout=5\u0026ssl=true", &[r"`\u0026`", "`ssl`"]),
        (r"timeout=5\\\\u0026ssl=true", &[r"`\u0026`", "`ssl`"]),
        (r"timeout=5\u0026amp;ssl=true", &[r"`\u0026`", "`ssl`"]),
        (r"timeout=5\x26ssl=true", &[r"`\x26`", "`ssl`"]),
        ("timeout=5u0026ssl=true", &["`u0026`", "`ssl`"]),
        ("db&#61;2", &["`&#61;`", "write `=`"]),
        ("db&#x3D;2", &["`&#x3d;`", "write `=`"]),
        ("db&amp;#x3D;2", &["`&#x3d;`", "write `=`"]),
        ("db&equals;2", &["`&equals;`", "write `=`"]),
        (r"db\u003D2", &[r"`\u003d`", "`db`"]),
        (r"db\\u003d2", &[r"`\u003d`", "`db`"]),
        (r"db\x3d2", &[r"`\x3d`", "`db`"]),
        ("dbu003d2", &["`u003d`", "`db`"]),
    ])
    .await;
}

/// `\u0026` becomes part of the timeout's value, so every topology would ignore the option.
#[tokio::test]
async fn every_option_with_an_effect_is_rejected_if_an_escape_hides_it() {
    assert_rejected_everywhere(&[
        (r"timeout=5\u0026db=2", &["`db`", "stop all processes"]),
        (r"timeout=5\u0026db_index=2", &["`db_index`"]),
        (
            r"timeout=5\u0026name=shop\u0026db=2\u0026family=0",
            &["`db`"],
        ),
        (r"timeout=5\u0026host=other", &["`host`"]),
        (r"timeout=5\u0026use_tls", &["`use_tls`"]),
        (
            r"timeout=5\u0026ssl_cert_reqs=required",
            &["`ssl_cert_reqs`"],
        ),
        (r"timeout=5\u0026ssl_verify=true", &["`ssl_verify`"]),
        (r"timeout=5\u0026ssl_ca_certs=ca.pem", &["`ssl_ca_certs`"]),
        (r"timeout=5\u0026password=hunter2", &["`password`"]),
        (r"timeout=5\u0026protocol=2", &["`protocol`"]),
        // The escape hides the value of the option before it.
        (r"db=2\u0026timeout=5", &[r"`\u0026`"]),
        (r"db_index=2\u0026timeout=5", &[r"`\u0026`"]),
        (r"insecure=false\u0026timeout=5", &[r"`\u0026`"]),
        // The password and the rest of the URL would be sent in clear text.
        (
            r"password=hunter2\u0026ssl=true",
            &["`ssl`", "percent-encode"],
        ),
        (r"password=a\u0026tlshunter2=1", &[r"`\u0026`"]),
    ])
    .await;
    assert_rejected(&[
        ("redis://:hunter2@HOST/1?family=0&amp;db=2", "`db`"),
        (
            "redis://:hunter2@HOST?family=0&amp;username=app",
            "`username`",
        ),
        ("rediss://:hunter2@HOST?family=0&amp;db=2", "`db`"),
        ("unix:///nowhere/redis.sock?pass=hunter2&amp;db=2", "`db`"),
        (
            r"redis+sentinel://HOST/locks?timeout=5\u0026sentinel_tls=true",
            "`sentinel_tls`",
        ),
        (
            r"redis+sentinel://HOST/locks?timeout=5\u0026sentinel_password=hunter2",
            "`sentinel_password`",
        ),
    ])
    .await;
}

#[tokio::test]
async fn escape_that_hides_nothing_with_an_effect_connects() {
    assert_accepted_everywhere(&[
        r"family=0\u0026timeout=5\u0026pool_size=9",
        r"timeout=5\u0026db=0\u0026ssl=false\u0026ssl_verify=true",
    ])
    .await;
}

#[tokio::test]
async fn corrected_url_locks_in_its_database() {
    let server = RedisServer::start().await;
    assert_locks_in(&format!("{}?family=0&db=2", server.url()), &server, 2).await;
}

#[tokio::test]
async fn password_may_contain_an_escape() {
    let cases = [
        ("a&amp;db=3", "redis://app:a&amp;db=3@HOST/2"),
        (r"a\u0026db=3", r"redis://app:a\u0026db=3@HOST?db=2"),
        ("a&ssl_verify=1", "redis://app:a&ssl_verify=1@HOST/2"),
        ("a&amp;db=3", "redis://app@HOST/2?password=a%26amp;db=3"),
        (r"a\u0026db=3", "redis://app@HOST/2?password=a%5Cu0026db=3"),
        (
            r"A\u0026b\u003d",
            r"redis://app@HOST/2?password=A\u0026b\u003d",
        ),
        (r"\x26token", r"redis://app@HOST/2?password=\x26token"),
    ];
    let server = RedisServer::start().await;
    for (password, url) in cases {
        let rules = format!("ACL SETUSER app reset on >{password} ~* &* +@all");
        server
            .call::<()>(&rules.split(' ').collect::<Vec<_>>())
            .await;
        let url = url.replace("HOST", &format!("127.0.0.1:{}", server.port()));
        assert_locks_in(&url, &server, 2).await;
    }
}
