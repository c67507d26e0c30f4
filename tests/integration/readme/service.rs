//! Builds one service from the example `web_service` and the manual's recipes, as a reader would.
//!
//! The code and the dependencies come from the pages. The files in `service/` are the reader's own
//! part: the names that the recipes leave open, and the code that calls the recipes.

use rustix::process::Signal;
use tests::PATIENCE;

use super::web_service::{WebService, dependencies};
use super::{
    ExternalCrate, MANUAL, block_containing, blocks, framework_recipes, postgres_recipe, read,
    workspace,
};
use crate::frameworks::{send, send_until_reset};

/// Each recipe's module, a text that identifies its block, and the names that it leaves open.
const RECIPES: [(&str, &str, &str); 20] = [
    ("at_most_once", "fn nightly_report()", "build_report"),
    ("best_effort", "fn refresh_locked", "refresh"),
    ("blocking", "fn compact", "Index"),
    ("cache", "fn fill", "Cache, render as build_report"),
    ("cloud_tokens", "fn credentials", "Identity"),
    ("consumer", "fn consume", "Message, Queue, ship"),
    ("duplicates", "fn status_of_payment", "charge"),
    ("fencing", "fn approve", "execute"),
    ("leader", "fn run_node", "Node"),
    ("middleware", "fn with_layers", ""),
    ("migration", "fn migrate", "Database"),
    ("readiness", "fn is_ready", ""),
    ("rebuild", "fn request_rebuild", "Site"),
    ("retry", "fn send_with_retries", "send_invoice"),
    (
        "sale",
        "fn sell",
        "in_transaction, take_one_from_stock, transactional",
    ),
    ("serializable", "enum ApiError", ""),
    ("signals", "fn terminated", ""),
    ("streaming", "fn export", "read_rows"),
    (
        "takeover",
        "fn nightly_report(day",
        "build_day as build_report",
    ),
    ("transaction", "fn withdraw", "Pool, run_transaction"),
];

/// The default panic hook does not lock standard error, so it could split a recipe's message.
const START_OF_MAIN: &str = "
    std::panic::set_hook(Box::new(|panic| eprintln!(\"{panic}\")));
    tokio::spawn(callers::run_jobs(locks.clone()));
    #[cfg(unix)]";

/// Returns the lines that run the consumer and the leader beside the server.
pub(super) fn end_of_main() -> String {
    block_containing(&format!("{MANUAL}/consumers.md"), "axum::serve")
}

/// Returns the error type that derives `Serialize`. Only this service builds that macro.
pub(super) fn serializable_error() -> String {
    block_containing(&format!("{MANUAL}/errors.md"), "enum ApiError")
}

/// Returns the source of a module for each recipe. Only the visibility of its items changes.
fn recipe_modules() -> String {
    let pages = [
        "consumers",
        "errors",
        "frameworks",
        "orders",
        "proxies",
        "recipes",
        "redis_lock",
        "web-services",
    ];
    let pages = pages.map(|page| read(format!("{MANUAL}/{page}.md")));
    let elsewhere = [
        &[end_of_main(), postgres_recipe()][..],
        &framework_recipes(),
    ]
    .concat();
    let mut modules = Vec::new();
    for (language, code) in pages.iter().flat_map(|page| blocks(page)) {
        // `serve` is for the other web frameworks.
        if language != "rust,ignore"
            || code.contains("fn serve")
            || elsewhere.iter().any(|it| it == code)
        {
            continue;
        }
        let recipe = RECIPES.iter().find(|(_, text, _)| code.contains(text));
        let (name, _, open) = recipe.unwrap_or_else(|| panic!("the service lacks:\n{code}"));
        let code = code
            .replace("\nasync fn ", "\npub async fn ")
            .replace("\nfn ", "\npub fn ")
            .replace("\nenum ", "\npub enum ");
        modules.push(format!("mod {name} {{\n{code}"));
        if !open.is_empty() {
            modules.push(format!("use crate::shop::{{{open}}};"));
        }
        modules.push("}".to_owned());
    }
    modules.join("\n")
}

async fn start() -> WebService {
    let more = block_containing(&format!("{MANUAL}/recipes.md"), "anyhow = ");
    // Only `.ci/long postgres` builds sqlx.
    let more = more.replace("\nsqlx = ", "\n# sqlx = ");
    // The reader's error type already derives `Serialize`.
    let more = more + "\nserde = { version = \"1\", features = [\"derive\"] }";
    // The reader already has a transaction attribute.
    let attributes = workspace().join("tests/attribute/attributes");
    let more = format!("{more}\nattributes.path = '{}'", attributes.display());
    // The other tests compile the recipes in edition 2024.
    let shop = ExternalCrate::new("service", "2021", &dependencies(&more));
    for file in ["callers.rs", "shop.rs"] {
        shop.write(
            &format!("src/{file}"),
            &read(format!("tests/integration/readme/service/{file}")),
        );
    }
    let add_recipes = |program: String| {
        let (start, _) = program.split_once("let (stop_server").unwrap();
        let start = start
            .replace("Router::new()", "callers::routes(locks)")
            .replace("#[cfg(unix)]", START_OF_MAIN);
        let own = "mod callers; mod shop; use {consumer::consume, leader::run_node};";
        let last = "let node = shop::Node::default(); let mut queue = shop::Queue::default();";
        [&start, last, &end_of_main(), "}", own, &recipe_modules()].join("\n")
    };
    WebService::start_in(shop, add_recipes).await
}

fn count(service: &WebService, text: &str) -> usize {
    service
        .process
        .lines()
        .iter()
        .filter(|line| line.contains(text))
        .count()
}

async fn assert_background_work_runs(service: &WebService) {
    assert_eq!(
        service.process.wait_for_line("jobs: ").await,
        "jobs: Ok(())"
    );
    for line in [
        "not the leader: the first step failed",
        "not the leader: a step panicked",
        "leading",
        "order 1 may not have been shipped",
        "returned 1",
        "order 5 may not have been shipped: the work panicked",
        "returned 5",
        "waiting for a message",
    ] {
        service.process.wait_for_line(line).await;
    }
    assert_eq!(count(service, "shipping 2"), 1);
    assert_eq!(count(service, "acknowledged 2"), 2);
}

async fn assert_requests_work(service: &WebService) {
    let post = async |path: &str| send(service.address, "POST", path, "").await;
    assert_eq!(post("/orders/7/pay").await.0, 200);
    for (prefix, id) in [("alone", 1), ("locked", 2)] {
        for (recipe, status, body) in [
            ("payment", 200, ""),
            ("payment", 200, ""),
            ("withdrawal", 200, "70"),
            ("withdrawal", 500, "duplicate request"),
            ("sale", 200, "()"),
            ("approval", 200, "()"),
            ("report", 200, "\"report\""),
            ("refresh", 200, "42"),
            ("rebuild", 200, "()"),
            ("invoice", 200, "()"),
            ("export", 200, "row"),
            ("readiness", 200, "true"),
        ] {
            let path = format!("/{prefix}/{recipe}/{id}");
            assert_eq!(post(&path).await, (status, body.to_owned()), "{path}");
        }
    }
    assert_eq!(post("/alone/payment/declined").await.0, 500);
    service
        .process
        .wait_for_line("payment declined may be half done")
        .await;
    assert_eq!(count(service, "charged "), 2);
}

/// Guarantee 4: a client is told to retry only if that repeats no work. Each body is compared in
/// full, so it cannot contain the key.
async fn assert_errors_are_serialized(service: &WebService) {
    let post = async |path: &str| send(service.address, "POST", path, "").await;
    let error = |status: u16, retry_after: &str| {
        let body = format!(r#"{{"Lock":{{"status":{status},"retry_after":{retry_after}}}}}"#);
        (status, body)
    };
    let server = &service.server;
    server.set_px("lock:coupon:busy", "another", 60_000).await;
    assert_eq!(post("/alone/coupon/busy").await, error(409, "1"));
    assert_eq!(post("/locked/coupon/busy").await, error(409, "null"));
    assert_eq!(post("/alone/coupon/done").await.0, 200);
    assert_eq!(post("/alone/coupon/done").await, error(409, "null"));
    assert_eq!(post("/alone/coupon/%20").await, error(400, "null"));
    server.config_set("maxmemory", "1").await;
    assert_eq!(post("/alone/coupon/new").await, error(503, "1"));
    server.config_set("maxmemory", "0").await;
}

/// Sends `signal` during a message, and during a payment whose client has left.
async fn assert_stops_cleanly(service: &WebService, signal: Signal) {
    let process = &service.process;
    tokio::select! {
        () = send_until_reset(service.address, "/alone/payment/slow") => {}
        _ = process.wait_for_line("charging slow") => {}
    }
    process.write_line("deliver");
    process.wait_for_line("shipping 3").await;
    service.signal(signal);
    service.wait_until_closed().await;
    process.write_line("finish");

    assert!(
        process.wait(PATIENCE * 2).await.success(),
        "{:#?}",
        process.lines()
    );
    for line in ["terminated", "acknowledged 3", "charged slow"] {
        process.wait_for_line(line).await;
    }
    assert_eq!(count(service, "shipping 4"), 0);
    assert_eq!(count(service, "body_cancelled"), 0);
    assert!(!service.server.exists("lock:leader").await);
}

#[tokio::test]
async fn recipes_work_together_outside_the_workspace() {
    let mut service = start().await;
    for signal in [Signal::TERM, Signal::INT] {
        assert_background_work_runs(&service).await;
        assert_requests_work(&service).await;
        assert_stops_cleanly(&service, signal).await;
        service.restart().await;
    }

    assert_errors_are_serialized(&service).await;
    service.assert_exits_despite_a_stalled_client().await;
    service.restart().await;

    for (line, cause) in [
        ("disconnect", "the broker has gone"),
        ("garble", "panicked"),
    ] {
        service.process.write_line(line);
        let report = service.process.wait_for_line("not consuming: ").await;
        assert!(report.contains(cause), "{report}");
        service.signal(Signal::TERM);
        assert_eq!(service.process.wait(PATIENCE).await.code(), Some(1));
        service.restart().await;
    }
}
