//! Adds the README's cart, job and block to its service, and runs two instances on one Redis server.

use std::net::SocketAddr;

use tests::{PATIENCE, eventually};

use super::{ReadmeService, block_containing};
use crate::frameworks::send;

/// The reader's own part. Reserving stock ends when the test writes a line.
const OWN_CODE: &str = r#"
async fn reserve_stock(id: u64, skus: &[String]) -> Result<(), AppError> {
    println!("reserving {skus:?} for {id}");
    tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await.unwrap();
    Ok(())
}

async fn build_report() -> Result<(), AppError> {
    println!("building the report");
    Ok(())
}

async fn count_stock(_sku: &str) -> Result<(), AppError> {
    Ok(())
}
"#;
/// The product's name needs encoding, which the cart and the block must agree on.
const ROUTES: &str = r#"Router::new()
    .route("/carts/{id}", post(async |Path(id): Path<u64>| reserve(id, vec!["TEE/M".into(), id.to_string()]).await))
    .route("/report", post(async || format!("{:?}", nightly_report().await)))
    .route("/recount", post({ let locks = locks.clone(); async move || recount(&locks, "TEE/M").await }))"#;

pub(super) fn examples() -> [String; 3] {
    ["fn reserve(", "fn nightly_report(", "fn recount("]
        .map(|text| block_containing("README.md", text))
}

#[tokio::test]
async fn cart_job_and_block_run_in_two_instances_outside_the_workspace() {
    let second_address = SocketAddr::from(([127, 0, 0, 1], tests::free_port()));
    let first = ReadmeService::start("two-instances", "2024", |program| {
        // The second instance finds the first address in use.
        let (before, rest) = program.split_once("TcpListener::bind(").unwrap();
        let (address, after) = rest.split_once(')').unwrap();
        let both = format!(
            r#"TcpListener::bind(&[{address}, "{second_address}"].map(|it| it.parse::<std::net::SocketAddr>().unwrap())[..])"#
        );
        let program = [before, &both, after]
            .concat()
            .replace("Router::new()", ROUTES);
        [&program, OWN_CODE, &examples().join("\n")].join("\n")
    });
    let first = first.await;
    let second = first.shop.spawn();
    eventually("the second instance listens", PATIENCE, async || {
        tokio::net::TcpStream::connect(second_address).await.is_ok()
    })
    .await;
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

    let reports = [to_first("/report").await, to_second("/report").await];
    assert_eq!(reports.map(|(_, result)| result), ["Ok(())"; 2]);
    first.process.wait_for_line("building").await;
    second.terminate();
    assert!(second.wait(PATIENCE).await.success());
    assert!(!second.lines().concat().contains("building"));
    assert_eq!(first.server.keys("*").await, ["lock:job:nightly-report"]);
}
