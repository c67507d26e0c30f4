//! Builds the guide's program from its blocks, unchanged, and runs it as two instances.
//!
//! To stop a request midway, a test holds the database's write lock. To let a ttl elapse, it
//! deletes the key.

use std::net::SocketAddr;

use futures_util::future::join_all;
use rusqlite::Connection;
use serde_json::json;
use tests::process::{ONE_TEST_PASSED, Process};
use tests::server::RedisServer;
use tests::{PATIENCE, TempDir, eventually, temp_dir};
use tokio::net::TcpStream;

use super::{ExternalCrate, MANUAL, anchors, block_containing, blocks, read};
use crate::frameworks::{send, send_until_reset};

const GUIDE: &str = "lock-runtime/docs/guide.md";
const TOP_UP: &str = "/webhooks/top-up";
const CHARGE: &str = "charging 300 cents as order-7";

/// Returns the guide's Rust blocks.
pub(super) fn examples() -> Vec<String> {
    let page = read(GUIDE);
    let rust = blocks(&page)
        .into_iter()
        .filter(|(language, _)| language.starts_with("rust"));
    rust.map(|(_, code)| code.to_owned()).collect()
}

/// A Redis server and a database, which the instances share.
struct Shop<'a> {
    program: &'a ExternalCrate,
    redis: RedisServer,
    folder: TempDir,
}

impl<'a> Shop<'a> {
    /// Starts two instances, and then adds three wallets of 100 cents, two hats and the unpaid
    /// order 7. The job has already run, so it leaves the wallets alone.
    async fn open(program: &'a ExternalCrate, redis: RedisServer) -> (Self, [Instance; 2]) {
        let shop = Self {
            program,
            redis,
            folder: temp_dir(),
        };
        let instances = [shop.start().await, shop.start().await];
        shop.wait_for_the_job().await;
        let rows = "INSERT INTO wallets VALUES (1, 100), (2, 100), (3, 100);
                    INSERT INTO stock VALUES ('hat', 2, 300);
                    INSERT INTO orders VALUES (7, 300, 0);";
        shop.database().execute_batch(rows).unwrap();
        (shop, instances)
    }

    async fn start(&self) -> Instance {
        let address = SocketAddr::from(([127, 0, 0, 1], tests::free_port()));
        let mut program = self.program.program();
        program
            .current_dir(self.folder.path())
            .env("REDIS_URL", self.redis.url())
            .env("ADDRESS", address.to_string());
        let process = Process::spawn_reading(&mut program).unwrap();
        let instance = Instance { process, address };
        // The response shows that the signal handler is installed too.
        instance.wait_until_listening(true).await;
        assert_eq!(instance.post("/", "").await, 404);
        instance
    }

    fn database(&self) -> Connection {
        Connection::open(self.folder.path().join("shop.db")).unwrap()
    }

    /// Makes every write wait until the result is dropped.
    fn stall_writes(&self) -> Connection {
        let database = self.database();
        database.execute_batch("BEGIN IMMEDIATE").unwrap();
        database
    }

    fn numbers(&self, query: &str) -> Vec<i64> {
        let database = self.database();
        let mut query = database.prepare(query).unwrap();
        let rows = query.query_map([], |row| row.get(0)).unwrap();
        rows.map(Result::unwrap).collect()
    }

    /// Returns the balances without the recorded bonuses, because a new day can begin in any test.
    fn balances(&self) -> Vec<i64> {
        self.numbers(
            "SELECT cents - 10 * (SELECT count(*) FROM done WHERE done.id LIKE 'bonus:%:' || wallets.id)
             FROM wallets ORDER BY id",
        )
    }

    fn wallets_with_a_bonus(&self) -> Vec<i64> {
        self.numbers("SELECT id FROM wallets WHERE cents > 100 ORDER BY id")
    }

    fn is_paid(&self) -> bool {
        self.numbers("SELECT is_paid FROM orders WHERE id = 7") == [1]
    }

    async fn wait_for_key(&self, key: &str) {
        eventually(key, PATIENCE, async || self.redis.exists(key).await).await;
    }

    /// Waits until the job's key is retained, which takes up to one pause of the schedule.
    async fn wait_for_the_job(&self) {
        eventually("the job succeeds", PATIENCE * 3, async || {
            let keys = self.redis.keys("lock:job:bonus:*").await;
            let newest = keys.iter().max().map_or("none", String::as_str);
            self.redis.pttl(newest).await > 3_600_000
        })
        .await;
    }

    /// Deletes the keys of a killed instance, which must be about to expire.
    async fn let_expire(&self, pattern: &str) {
        for key in self.redis.keys(pattern).await {
            assert!(self.redis.pttl(&key).await <= 15_000, "{key}");
            self.redis.del(&key).await;
        }
    }
}

struct Instance {
    process: Process,
    address: SocketAddr,
}

impl Instance {
    async fn post(&self, path: &str, json: &str) -> u16 {
        send(self.address, "POST", path, json).await.0
    }

    /// Repeats a request as the guide tells clients to.
    async fn post_with_retries(&self, path: &str, json: &str) -> u16 {
        let mut status = 0;
        eventually("the status is final", PATIENCE * 3, async || {
            status = self.post(path, json).await;
            status != 409 && status < 500
        })
        .await;
        status
    }

    /// Requests the payment of order 7, and disconnects once the gateway has been called.
    async fn abandon_a_payment(&self) {
        tokio::select! {
            () = send_until_reset(self.address, "/orders/7/pay") => {}
            _ = self.process.wait_for_line(CHARGE) => {}
        }
    }

    fn charges(&self) -> Vec<String> {
        let lines = self.process.lines().into_iter();
        lines.filter(|line| line.contains("charging")).collect()
    }

    async fn wait_until_listening(&self, is_listening: bool) {
        eventually("the port opens or closes", PATIENCE, async || {
            TcpStream::connect(self.address).await.is_ok() == is_listening
        })
        .await;
    }

    async fn stop(&self) {
        self.process.terminate();
        self.assert_exits_cleanly().await;
    }

    async fn assert_exits_cleanly(&self) {
        let status = self.process.wait(PATIENCE * 2).await;
        assert!(status.success(), "{:#?}", self.process.lines());
    }
}

fn transfer(id: &str, from: i64, to: i64, cents: i64) -> String {
    json!({"id": id, "from": from, "to": to, "cents": cents}).to_string()
}

/// Returns the event that the guide sends with `curl`. It gives wallet 7 its first 500 cents.
fn event() -> String {
    let commands = block_containing(GUIDE, "curl ");
    commands.split('\'').nth(1).unwrap().to_owned()
}

async fn duplicates_change_nothing(program: &ExternalCrate) {
    let command = block_containing(GUIDE, "redis-server ");
    let settings: Vec<_> = command.split_whitespace().skip(1).collect();
    let redis = RedisServer::start_with(&settings).await;
    let (shop, instances) = Shop::open(program, redis).await;
    let to_both = async |path: &str, json: &str| {
        join_all(instances.iter().map(|it| it.post_with_retries(path, json))).await
    };

    assert_eq!(to_both(TOP_UP, &event()).await, [200; 2]);
    assert!(shop.redis.pttl("lock:event:evt_1").await > 60_000);
    // Two customers choose the same ids, and transfer in opposite directions.
    let transfers = ["a", "b", "c", "d"].map(|id| [transfer(id, 1, 2, 10), transfer(id, 2, 1, 1)]);
    let transfers = transfers.iter().flatten();
    let statuses = join_all(transfers.map(|json| to_both("/transfers", json))).await;
    assert_eq!(statuses.concat(), [200; 16]);
    for json in [transfer("e", 3, 1, 101), transfer("f", 3, 1, -1)] {
        assert_eq!(to_both("/transfers", &json).await, [422; 2]);
    }
    assert_eq!(shop.balances(), [64, 136, 100, 500]);
    // A delayed attempt of the refused transfer arrives when the credit would suffice.
    assert_eq!(
        to_both("/transfers", &transfer("g", 2, 3, 1)).await,
        [200; 2]
    );
    assert_eq!(
        to_both("/transfers", &transfer("e", 3, 1, 101)).await,
        [422; 2]
    );
    assert_eq!(shop.balances(), [64, 135, 101, 500]);

    assert_eq!(to_both("/orders/8", r#"["hat"]"#).await, [200; 2]);
    assert_eq!(to_both("/orders/9", r#"["hat", "hat"]"#).await, [422; 2]);
    assert_eq!(shop.numbers("SELECT units FROM stock"), [1]);
    assert_eq!(to_both("/orders/9/pay", "").await, [422; 2]);
    assert_eq!(to_both("/orders/8/pay", "").await, [200; 2]);
    join_all(instances.iter().map(Instance::stop)).await;
    let charges = instances.each_ref().map(Instance::charges).concat();
    assert_eq!(charges, ["charging 300 cents as order-8"]);
}

async fn busy_keys_lose_no_work(program: &ExternalCrate) {
    let (shop, [first, _]) = Shop::open(program, RedisServer::start().await).await;
    let held = ["lock:wallet:7", "lock:stock:hat", "lock:order:7"];
    for key in held {
        shop.redis.set_px(key, "another", 60_000).await;
    }
    let requests = [
        (TOP_UP, event()),
        ("/transfers", transfer("a", 1, 7, 10)),
        ("/orders/8", r#"["hat"]"#.to_owned()),
        ("/orders/7/pay", String::new()),
    ];
    let statuses = join_all(requests.iter().map(|(path, json)| first.post(path, json)));
    assert_eq!(statuses.await, [409; 4]);
    first.process.wait_for_line("request failed").await;

    for key in held {
        shop.redis.del(key).await;
    }
    for (path, json) in &requests {
        assert_eq!(first.post_with_retries(path, json).await, 200, "{path}");
    }
    assert_eq!(shop.balances(), [90, 100, 100, 510]);
}

async fn abandoned_payment_finishes_after_sigterm(program: &ExternalCrate) {
    let (shop, [first, second]) = Shop::open(program, RedisServer::start().await).await;
    let stall = shop.stall_writes();
    first.abandon_a_payment().await;
    first.process.terminate();
    first.wait_until_listening(false).await;
    assert!(shop.redis.exists("lock:order:7").await);
    drop(stall);

    first.assert_exits_cleanly().await;
    assert!(shop.is_paid() && !shop.redis.exists("lock:order:7").await);
    assert_eq!(second.post_with_retries("/orders/7/pay", "").await, 200);
    second.stop().await;
    assert_eq!(second.charges(), [""; 0]);
}

/// Redis has the guide's persistence, so the killed instance's key also survives a crash.
async fn retry_completes_a_killed_payment(program: &ExternalCrate) {
    let (shop, [first, second]) = Shop::open(program, RedisServer::start_aof().await).await;
    let stall = shop.stall_writes();
    first.abandon_a_payment().await;
    first.process.kill();
    drop(stall);
    shop.redis.restart().await;
    assert!(!shop.is_paid() && shop.redis.exists("lock:order:7").await);

    shop.let_expire("lock:order:7").await;
    assert_eq!(second.post_with_retries("/orders/7/pay", "").await, 200);
    // The gateway receives the same idempotency key.
    second.process.wait_for_line(CHARGE).await;
    assert!(shop.is_paid());
}

/// The second transfer starts while the first is running, because the keys are lost.
async fn overlapping_transfers_neither_repeat_nor_overdraw(program: &ExternalCrate) {
    let (shop, [first, second]) = Shop::open(program, RedisServer::start().await).await;
    let overlap = async |earlier: String, later: String| {
        let stall = shop.stall_writes();
        let meanwhile = async {
            shop.wait_for_key("lock:wallet:1").await;
            let keys = ["DEL", "lock:wallet:1", "lock:wallet:2"];
            shop.redis.call::<()>(&keys).await;
            let resume = async {
                shop.wait_for_key("lock:wallet:1").await;
                drop(stall);
            };
            tokio::join!(second.post_with_retries("/transfers", &later), resume).0
        };
        let earlier = first.post_with_retries("/transfers", &earlier);
        let mut statuses = <[u16; 2]>::from(tokio::join!(earlier, meanwhile));
        statuses.sort_unstable();
        statuses
    };

    let duplicates = overlap(transfer("a", 1, 2, 10), transfer("a", 1, 2, 10));
    assert_eq!(duplicates.await, [200, 200]);
    let too_much = overlap(transfer("b", 1, 2, 60), transfer("c", 1, 2, 60));
    assert_eq!(too_much.await, [200, 422]);
    assert_eq!(shop.balances(), [30, 170, 100]);

    let warning = first.process.wait_for_line(r#"key="lock:wallet:1""#).await;
    let is_loss = |outcome| warning.contains(&format!("outcome=\"{outcome}\""));
    let losses = ["held_by_other", "expired", "gone"];
    assert!(losses.into_iter().any(is_loss), "{warning}");
}

async fn restart_without_data_repeats_nothing(program: &ExternalCrate) {
    let (shop, [first, second]) = Shop::open(program, RedisServer::start().await).await;
    assert_eq!(first.post_with_retries(TOP_UP, &event()).await, 200);
    shop.redis.kill().await;
    let json = transfer("a", 1, 2, 10);
    assert_eq!(first.post("/transfers", &json).await, 503);

    shop.redis.restart().await;
    for instance in [first, second] {
        assert_eq!(instance.post_with_retries(TOP_UP, &event()).await, 200);
        assert_eq!(instance.post_with_retries("/transfers", &json).await, 200);
    }
    assert_eq!(shop.balances(), [90, 110, 100, 500]);
}

/// Stops both instances, and makes the next one run the job as soon as it starts.
async fn shop_before_its_job(program: &ExternalCrate) -> Shop<'_> {
    let (shop, instances) = Shop::open(program, RedisServer::start().await).await;
    join_all(instances.iter().map(Instance::stop)).await;
    shop.redis.flush().await;
    shop
}

async fn job_finishes_after_sigterm(program: &ExternalCrate) {
    let shop = shop_before_its_job(program).await;
    let stall = shop.stall_writes();
    let instance = shop.start().await;
    shop.wait_for_key("lock:wallet:1").await;
    instance.process.terminate();
    instance.wait_until_listening(false).await;
    drop(stall);

    instance.assert_exits_cleanly().await;
    assert_eq!(shop.wallets_with_a_bonus(), [1, 2, 3]);
    assert_eq!(shop.balances(), [100; 3]);
}

async fn job_is_taken_over_after_a_kill(program: &ExternalCrate) {
    let shop = shop_before_its_job(program).await;
    shop.redis.set_px("lock:wallet:2", "another", 60_000).await;
    let first = shop.start().await;
    eventually("the job is half done", PATIENCE, async || {
        shop.wallets_with_a_bonus() == [1]
    })
    .await;
    first.process.kill();

    let _second = shop.start().await;
    shop.let_expire("lock:job:*").await;
    shop.let_expire("lock:wallet:1").await;
    shop.redis.del("lock:wallet:2").await;
    shop.wait_for_the_job().await;
    assert_eq!(shop.wallets_with_a_bonus(), [1, 2, 3]);
    assert_eq!(shop.balances(), [100; 3]);
}

/// The cases share one test, because each build of the program takes seconds.
#[tokio::test]
async fn program_keeps_its_promises_in_two_instances_outside_the_workspace() {
    let dependencies = block_containing(GUIDE, "[dependencies]");
    let program = ExternalCrate::new("guide", "2024", &dependencies);
    program.write("src/main.rs", &examples().join("\n\n"));
    let output = program.cargo("test").await;
    assert!(output.contains(ONE_TEST_PASSED), "{output}");
    program.cargo("build").await;

    duplicates_change_nothing(&program).await;
    busy_keys_lose_no_work(&program).await;
    abandoned_payment_finishes_after_sigterm(&program).await;
    retry_completes_a_killed_payment(&program).await;
    overlapping_transfers_neither_repeat_nor_overdraw(&program).await;
    restart_without_data_repeats_nothing(&program).await;
    job_finishes_after_sigterm(&program).await;
    job_is_taken_over_after_a_kill(&program).await;
}

#[test]
fn table_of_warnings_has_only_real_outcomes() {
    let known = anchors(&read(format!("{MANUAL}/operating.md")));
    let page = read(GUIDE);
    let (_, table) = page.split_once("\n| `outcome` |").unwrap();
    let cells = table.lines().filter_map(|row| row.strip_prefix("| "));
    for cell in cells.filter_map(|row| row.split(" | ").next()) {
        for outcome in cell.split('`').skip(1).step_by(2) {
            assert!(known.contains(outcome), "{outcome}");
        }
    }
}
