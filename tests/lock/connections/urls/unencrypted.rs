//! Guarantee 8: a `redis://` URL whose options expect TLS never sends its password in clear text.

use std::net::TcpListener;

use lock_runtime::LockManager;

use super::{assert_accepted_everywhere, assert_rejected, assert_rejected_everywhere};

async fn assert_advise_tls(queries: &[&str]) {
    let advice = &["rediss://", "`ssl=false`"][..];
    let cases: Vec<_> = queries.iter().map(|query| (*query, advice)).collect();
    assert_rejected_everywhere(&cases).await;
}

#[tokio::test]
async fn option_that_requests_verification_is_rejected() {
    assert_advise_tls(&[
        "ssl_verify=true",
        "rejectUnauthorized=true",
        "tls[rejectUnauthorized]=true",
        "ssl_cert_reqs=2",
        "ssl_check_hostname=1",
        "verify=yes",
        "verify_peer=1",
        "verify_peer_name=true",
        "verify_mode=peer",
        "verify_ssl=on",
        "tls_verify=true",
        "ssl_verify_mode=full",
        "skip_verify=0",
        "tls_skip_verify=false",
        "insecure=false",
        "tls_insecure=no",
        "InsecureSkipVerify=false",
    ])
    .await;
}

/// Other clients use TLS without verification for such a URL.
#[tokio::test]
async fn option_that_turns_verification_off_is_rejected() {
    assert_advise_tls(&[
        "ssl_cert_reqs=CERT_NONE",
        "ssl_cert_reqs=none",
        "ssl_cert_reqs=optional",
        "ssl_check_hostname=false",
        "ssl[verify_peer]=0",
        "ssl%5Bverify_peer_name%5D=0",
        "ssl_params[verify_mode]=0",
        "verifyPeer=NONE",
        "rejectUnauthorized=0",
        "insecure=true",
        "skip_verify",
        "cert_reqs=none",
        "check_hostname=false",
        "skip_tls_verify=true",
        "allow_self_signed=1",
        "timeout=5;ssl_cert_reqs=none",
        "ssl=&ssl_cert_reqs=none",
    ])
    .await;
}

#[tokio::test]
async fn option_that_configures_tls_is_rejected() {
    assert_advise_tls(&[
        "ssl_ca_certs=ca.pem",
        "ssl_certfile=client.pem",
        "ssl_password=hunter2",
        "tls_min_version=1.3",
        "ca=ca.pem",
        "cacert=ca.pem",
        "ca_file=ca.pem",
        "cert=client.pem",
        "certfile=client.pem",
        "keyfile=client.key",
        "ssl_ca_certs=None",
        "ssl_validate_ocsp=False",
        "ssl_handshake_timeout=5",
        // These values turn a switch off, as in `verifyPeer=CA` and `scheme=redis`.
        "ca_path=/ca",
        "sni=redis",
        "servername=redis",
        // These do not state that TLS is unwanted.
        "sslrootcert=ca.pem&sslmode=prefer",
        "ssl_ca_certs=ca.pem&scheme=tcp",
    ])
    .await;
}

#[tokio::test]
async fn option_is_rejected_however_it_is_typed() {
    assert_advise_tls(&[
        "SSL-Verify=TRUE",
        "ssl%5Fverify=%74rue",
        "ssl_verify",
        "ssl_verify = true",
        "ssl_ca_certs= ca.pem",
        "family=0& ssl_verify=true # production",
        "timeout=5;ssl_verify=true",
        "timeout=5,ssl_ca_certs=ca.pem",
        "timeout=5?ssl_verify=true",
        // An empty switch comes from a variable that is not set, so it does not turn TLS off.
        "ssl=&ssl_verify=true",
        "use_ssl=&ssl_verify=true",
        "ssl_cert_reqs=none&ssl_ca_certs=ca.pem",
    ])
    .await;
}

#[tokio::test]
async fn error_names_the_option_unless_it_may_be_part_of_the_password() {
    assert_rejected_everywhere(&[
        ("password=hunter2&ssl_verify=true", &["`ssl_verify`"]),
        ("password=hunter2&ssl_ca_certs=ca.pem", &["`ssl_ca_certs`"]),
        ("password=a&tlshunter2", &["`%26`", "rediss://"]),
        ("password=a&tlshunter2=1", &["`%26`", "rediss://"]),
    ])
    .await;
}

#[tokio::test]
async fn tls_for_the_sentinels_alone_does_not_protect_the_primary() {
    assert_rejected(&[
        (
            "redis+sentinel://:hunter2@HOST/locks?sentinel_tls=true&ssl_verify=true",
            "rediss://",
        ),
        // The Sentinels would be verified against other roots than the URL names.
        (
            "redis+sentinel://HOST/locks?sentinel_tls=true&ssl=false&ssl_ca_certs=ca.pem",
            "`LockManagerBuilder::tls`",
        ),
    ])
    .await;
}

/// ioredis uses TLS for any value of `tls`.
#[tokio::test]
async fn switch_that_makes_tls_optional_is_rejected() {
    let queries = [
        "tls=optional",
        "tls=prefer",
        "tls=allow",
        "tls=ca",
        "ssl=optional",
        "TLS=Prefer",
        "ssl=CERT_NONE",
    ];
    assert_rejected_everywhere(&queries.map(|query| (query, &["true or false"][..]))).await;
    assert_rejected_everywhere(&[("timeout=5;tls=optional", &["rediss://"])]).await;
    assert_accepted_everywhere(&[
        "sslmode=prefer",
        "sslmode=allow",
        "tls=none",
        "ssl=disabled",
    ])
    .await;
}

/// Follows the advice of the error.
#[tokio::test]
async fn tls_scheme_accepts_an_option_that_turns_verification_off() {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let hosts = listeners.each_ref().map(|it| it.local_addr().unwrap());
    let all = hosts.map(|host| host.to_string()).join(",");
    for url in [
        format!("rediss://{}", hosts[0]),
        format!("rediss+sentinel://{all}/locks"),
        format!("rediss+cluster://{all}"),
        format!("rediss+quorum://{all}"),
    ] {
        for query in [
            "ssl_cert_reqs=CERT_NONE&ssl_check_hostname=false",
            "ssl[verify_peer]=0&ssl[verify_peer_name]=0",
        ] {
            LockManager::connect_lazy(&format!("{url}?{query}")).unwrap();
        }
    }
}

#[tokio::test]
async fn url_that_turns_tls_off_or_leaves_the_option_unset_connects() {
    assert_accepted_everywhere(&[
        "ssl=false&ssl_verify=true&ssl_ca_certs=ca.pem",
        "rejectUnauthorized=true&insecure=false&tls=0",
        "ssl_verify=true&sslmode=disable",
        "ssl_cert_reqs=CERT_NONE&ssl_check_hostname=false&ssl[verify_peer]=0&ssl=false",
        "useSSL=no&insecure=true&skip_verify&ssl_ca_certs=None&ssl_handshake_timeout=5",
        "ssl_verify=&insecure=&ssl_ca_certs=",
        "ssl_enable=false&tls_enable=0",
        "ssl_required=false&tls_required=off",
    ])
    .await;
}
