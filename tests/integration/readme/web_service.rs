//! Runs the example `web_service`, from which the README takes its handler, outside the workspace.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use rustix::process::{Pid, Signal, kill_process};
use tests::monitor::{Executed, Monitor};
use tests::process::Process;
use tests::server::RedisServer;
use tests::{PATIENCE, eventually};
use tokio::io::AsyncWriteExt as _;

use super::{ExternalCrate, block_containing, read};

const EXAMPLE: &str = "examples/web_service.rs";

/// Returns the dependencies that the table of examples lists for this one, and the lines of `more`.
pub(super) fn dependencies(more: &str) -> String {
    let page = read("examples/README.md");
    let rows = page
        .lines()
        .filter(|row| row.contains("| Every example") || row.contains("| [`web_service`]"));
    let listed = rows
        .flat_map(|row| row.split('`'))
        .filter(|text| text.contains(" = "));
    let lines: BTreeSet<_> = listed.chain(more.lines()).collect();
    let lines: Vec<_> = lines.into_iter().collect();
    format!("[dependencies]\n{}", lines.join("\n"))
}

/// The example, running on its own Redis server.
pub(super) struct WebService {
    pub(super) process: Process,
    pub(super) address: SocketAddr,
    pub(super) server: RedisServer,
    shop: ExternalCrate,
}

/// Starts the built program on a free port, and waits until it listens.
async fn start_instance(shop: &ExternalCrate, server: &RedisServer) -> (Process, SocketAddr) {
    let address = SocketAddr::from(([127, 0, 0, 1], tests::free_port()));
    let mut program = shop.program();
    program.env("REDIS_URL", server.url());
    let process = Process::spawn_interactive(program.env("ADDRESS", address.to_string())).unwrap();
    wait_for_port(address, true).await;
    (process, address)
}

async fn wait_for_port(address: SocketAddr, is_open: bool) {
    eventually("the port opens or closes", PATIENCE, async || {
        tokio::net::TcpStream::connect(address).await.is_ok() == is_open
    })
    .await;
}

impl WebService {
    /// Builds and starts the program. `adapt` can edit its source.
    pub(super) async fn start(
        name: &str,
        edition: &str,
        adapt: impl FnOnce(String) -> String,
    ) -> Self {
        Self::start_in(ExternalCrate::new(name, edition, &dependencies("")), adapt).await
    }

    pub(super) async fn start_in(
        shop: ExternalCrate,
        adapt: impl FnOnce(String) -> String,
    ) -> Self {
        let server = RedisServer::start().await;
        shop.write("src/main.rs", &adapt(read(EXAMPLE)));
        shop.cargo("build").await;
        let (process, address) = start_instance(&shop, &server).await;
        Self {
            process,
            address,
            server,
            shop,
        }
    }

    /// Starts another instance on the same Redis server.
    pub(super) async fn start_another(&self) -> (Process, SocketAddr) {
        start_instance(&self.shop, &self.server).await
    }

    /// Starts the program again, with no keys in Redis.
    pub(super) async fn restart(&mut self) {
        self.process.kill();
        self.server.call::<()>(&["FLUSHALL"]).await;
        (self.process, self.address) = self.start_another().await;
    }

    pub(super) fn signal(&self, signal: Signal) {
        let id = Pid::from_raw(self.process.id().try_into().unwrap()).unwrap();
        kill_process(id, signal).unwrap();
    }

    pub(super) async fn wait_until_closed(&self) {
        wait_for_port(self.address, false).await;
    }

    /// Sends SIGTERM while a client has sent only part of its headers.
    pub(super) async fn assert_exits_despite_a_stalled_client(&self) {
        let mut client = tokio::net::TcpStream::connect(self.address).await.unwrap();
        client
            .write_all(b"POST /orders/7/pay HTTP/1.1\r\n")
            .await
            .unwrap();
        // The server accepts its connections in order.
        let reply = crate::frameworks::send(self.address, "POST", "/orders/8/pay", "").await;
        assert_eq!(reply.0, 200);
        self.process.terminate();
        assert!(self.process.wait(PATIENCE * 3).await.success());
    }
}

#[test]
fn readme_has_an_excerpt_of_the_example() {
    assert!(read(EXAMPLE).contains(&block_containing("README.md", "fn pay(")));
}

/// The handler gets a payment that ends when the test writes a line.
#[tokio::test]
async fn example_finishes_a_payment_after_sigterm_outside_the_workspace() {
    const PAYMENT: &str = r#"
        println!("charged");
        tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await.unwrap();
        set_paid(id).await?;
        println!("recorded");"#;
    let service = WebService::start("sigterm", "2024", |example| {
        example.replace("set_paid(id).await?;", PAYMENT)
    });
    let service = service.await;
    tokio::select! {
        () = crate::frameworks::send_until_reset(service.address, "/orders/7/pay") => {}
        _ = service.process.wait_for_line("charged") => {}
    }
    service.process.terminate();
    service.wait_until_closed().await;
    assert!(service.server.exists("lock:order:7").await);
    service.process.write_line("");
    service.process.wait_for_line("recorded").await;
    assert!(service.process.wait(PATIENCE).await.success());
    assert!(!service.server.exists("lock:order:7").await);
}

/// Guarantee 1. The test is the payment gateway, which has received a charge and never replies.
#[tokio::test]
async fn example_keeps_the_lock_of_a_payment_that_the_exit_cuts_off_outside_the_workspace() {
    const PLACEHOLDER: &str = "tokio::time::sleep(Duration::from_millis(100)).await;";
    let gateway = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let charge = format!(
        r#"tokio::net::TcpStream::connect("{}").await.unwrap().readable().await.unwrap();"#,
        gateway.local_addr().unwrap()
    );
    let adapt = |example: String| example.replace(PLACEHOLDER, &charge);
    let service = WebService::start("cut-off", "2024", adapt).await;
    let _charge = tokio::select! {
        () = crate::frameworks::send_until_reset(service.address, "/orders/7/pay") => unreachable!(),
        charge = tests::clock::timeout(PATIENCE, gateway.accept()) => {
            charge.expect("the gateway receives a charge").unwrap()
        }
    };
    let token = service.server.get("lock:order:7").await.unwrap();
    service.process.terminate();
    service.process.wait_for_line("Error: Unfinished").await;
    assert_eq!(service.process.wait(PATIENCE).await.code(), Some(1));
    crate::shutdown::assert_left_to_expire(&service.server, "order:7", &token).await;
}

#[tokio::test]
async fn example_runs_outside_the_workspace() {
    for edition in ["2021", "2024"] {
        let example = WebService::start("web-service", edition, |example| example).await;
        let (service, address, server) = (&example.process, example.address, &example.server);
        let pay = async |id: u64| {
            crate::frameworks::send(address, "POST", &format!("/orders/{id}/pay"), "").await
        };

        let monitor = Monitor::attach(server);
        assert_eq!(pay(123).await, (200, "paid".to_owned()));
        let uses_the_key =
            |command: &&Executed| command.args.contains(&"lock:order:123".to_owned());
        let wire = monitor.wire().await;
        let names: Vec<_> = wire
            .iter()
            .filter(uses_the_key)
            .map(|command| &*command.args[0])
            .collect();
        assert_eq!(names, ["SET", "EVALSHA"]);

        assert_eq!(pay(123).await.0, 200);
        assert_eq!(pay(0).await.0, 404);
        server.set_px("lock:order:123", "another", 60_000).await;
        assert_eq!(pay(123).await.0, 409);
        // Redis rejects every write, and the example's subscriber prints the warning.
        server
            .call::<()>(&["CONFIG", "SET", "maxmemory", "1"])
            .await;
        assert_eq!(pay(124).await.0, 503);
        service.wait_for_line("outcome=\"unavailable\"").await;

        example.signal(Signal::INT);
        service
            .wait_for_line("request failed: order not found")
            .await;
        let charges = service.lines().concat().matches("charging order").count();
        assert_eq!(charges, 1);
        assert!(service.wait(PATIENCE).await.success());
    }
}

#[tokio::test]
async fn stalled_client_does_not_block_the_exit_outside_the_workspace() {
    let service = WebService::start("stalled", "2024", |example| example).await;
    service.assert_exits_despite_a_stalled_client().await;
}
