//! Adds the README's cart, job and block to the example `web_service`, and runs two instances on one
//! Redis server.

use tests::PATIENCE;

use super::block_containing;
use super::web_service::WebService;
use crate::frameworks::send;

/// The reader's own part. A pick ends when the test writes a line, and the job of day 0 fails.
const OWN_CODE: &str = r#"
async fn pick(id: i64, skus: &[String]) -> Result<(), AppError> {
    println!("reserving {skus:?} for {id}");
    tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await.unwrap();
    Ok(())
}

async fn send_due_mails(day: i64) -> Result<(), AppError> {
    println!("mailing for day {day}");
    if day == 0 { Err(AppError::NotFound) } else { Ok(()) }
}

async fn count_stock(_sku: &str) -> Result<(), AppError> {
    Ok(())
}
"#;
/// The product's name needs encoding, which the cart and the block must agree on.
const ROUTES: &str = r#"Router::new()
    .route("/carts/{id}", post(async |Path(id): Path<i64>| reserve(id, &["TEE/M".into(), id.to_string()]).await))
    .route("/days/{day}", post(async |Path(day): Path<i64>| remind_all(day).await))
    .route("/recount", post({ let locks = locks.clone(); async move || recount(&locks, "TEE/M").await }))"#;

pub(super) fn examples() -> [String; 3] {
    ["fn reserve(", "fn remind_all(", "fn recount("].map(|text| block_containing("README.md", text))
}

#[tokio::test]
async fn cart_job_and_block_run_in_two_instances_outside_the_workspace() {
    let first = WebService::start("two-instances", "2024", |program| {
        let program = program.replace("Router::new()", ROUTES);
        [&program, OWN_CODE, &examples().join("\n")].join("\n")
    });
    let first = first.await;
    let (second, second_address) = first.start_another().await;
    let to_first = async |path| send(first.address, "POST", path, "").await;
    let to_second = async |path| send(second_address, "POST", path, "").await;

    let meanwhile = async {
        first.process.wait_for_line("reserving").await;
        let (cart, recount) = tokio::join!(to_second("/carts/2"), to_second("/recount"));
        first.process.write_line("");
        [cart.0, recount.0]
    };
    let (cart, refused) = tokio::join!(to_first("/carts/1"), meanwhile);
    assert_eq!((cart.0, refused), (200, [409, 409]));
    assert_eq!(to_second("/recount").await.0, 200);
    second.write_line("");
    assert_eq!(to_second("/carts/2").await.0, 200);

    assert_eq!(to_first("/days/1").await.0, 200);
    assert_eq!(to_second("/days/1").await.0, 200);
    first.process.wait_for_line("mailing for day 1").await;
    assert_eq!(to_first("/days/0").await.0, 404);
    assert_eq!(to_second("/days/0").await.0, 404);
    second.wait_for_line("mailing for day 0").await;
    assert!(!second.lines().concat().contains("day 1"));
    second.terminate();
    assert!(second.wait(PATIENCE).await.success());
    assert_eq!(first.server.keys("*").await, ["lock:job:remind:1"]);
}
