//! Starts two instances of the checkout, plays their clients and checks the database.

use std::net::SocketAddr;
use std::time::Duration;

use axum::http::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use lock_runtime::LockManager;
use support::{Process, Result, Server, check, out, unique_prefix};
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::shop::Shop;

/// The first argument of a child process.
pub(crate) const INSTANCE: &str = "--instance";

const ORDERS: u16 = 20;
const IN_STOCK: i64 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run() -> Result {
    let server = Server::from_env_or_start()?;
    out(format!(
        "Two instances lock on {}. Each row has {ORDERS} orders.\n",
        server.description()
    ));
    let orders = usize::from(ORDERS);

    let plain = timeout(TIMEOUT, disconnect_and_retry(&server, "plain")).await??;
    plain.report("Clients disconnect and retry, plain layer")?;
    check(plain.calls > orders, "the plain layer repeats a payment")?;

    let finish = timeout(TIMEOUT, disconnect_and_retry(&server, "finish")).await??;
    finish.report("Clients disconnect and retry, finish_on_cancel")?;
    check(finish.calls == orders, "no payment is repeated")?;

    let terminated = timeout(TIMEOUT, terminate(&server)).await??;
    terminated.report("SIGTERM during the payments, finish_on_cancel")?;
    check(terminated.calls == orders, "no payment is repeated")?;

    let killed = timeout(TIMEOUT, kill_and_retry(&server)).await??;
    killed.report("SIGKILL during the payments, finish_on_cancel")
}

struct Totals {
    calls: usize,
    charges: usize,
    sold: i64,
}

impl Totals {
    /// Prints the totals, and checks that each order has one charge and one item.
    fn report(&self, case: &str) -> Result {
        let Self {
            calls,
            charges,
            sold,
        } = *self;
        out(format!(
            "{case:<50}{calls} gateway calls, {charges} charges, {sold} items sold"
        ));
        let is_exact = charges == usize::from(ORDERS) && sold == i64::from(ORDERS);
        check(is_exact, "each order has one charge and one item")
    }
}

/// Each client leaves once it has been charged, and retries on the other instance until it gets 200.
async fn disconnect_and_retry(server: &Server, route: &'static str) -> Result<Totals> {
    let service = Service::start(server)?;
    let mut clients = JoinSet::new();
    for order_id in 0..u64::from(ORDERS) {
        let (shop, mut instances) = (service.shop.clone(), service.addresses);
        instances.rotate_left(usize::from(order_id % 2 == 0));
        clients.spawn(async move {
            leave_when_charged(&shop, instances[0], route, order_id).await?;
            retry(instances[1], route, order_id).await
        });
    }
    join(clients).await?;
    service.stop().await
}

/// The clients of one instance wait for their responses. Those of the other have all left, so its
/// server stops immediately.
async fn terminate(server: &Server) -> Result<Totals> {
    let service = Service::start(server)?;
    let (mut staying, mut leaving) = (JoinSet::new(), JoinSet::new());
    for order_id in (0..u64::from(ORDERS)).step_by(2) {
        let (shop, [one, other]) = (service.shop.clone(), service.addresses);
        staying.spawn(async move {
            let status = post(one, "finish", order_id).await?;
            check(status == StatusCode::OK, "an accepted order succeeds")
        });
        leaving
            .spawn(async move { leave_when_charged(&shop, other, "finish", order_id + 1).await });
    }
    join(leaving).await?;
    while service.shop.charges().await?.len() < usize::from(ORDERS) {
        sleep(POLL_INTERVAL).await;
    }
    let totals = service.stop().await?;
    join(staying).await?;
    Ok(totals)
}

/// One instance is killed once it has charged every order, and the clients retry on the other.
async fn kill_and_retry(server: &Server) -> Result<Totals> {
    let mut service = Service::start(server)?;
    let [survivor, victim] = service.addresses;
    let mut clients = JoinSet::new();
    for order_id in 0..u64::from(ORDERS) {
        let shop = service.shop.clone();
        clients.spawn(async move { leave_when_charged(&shop, victim, "finish", order_id).await });
    }
    join(clients).await?;
    drop(service.instances.pop());

    // The dead instance's locks would expire after 30 s. Removing them saves that time.
    let locks = LockManager::builder()
        .prefix(&*service.prefix)
        .connect_timeout(TIMEOUT)
        .response_timeout(TIMEOUT)
        .connect(server.url())
        .await?;
    for lock in locks.list("*").await?.locks {
        for holder in &lock.holders {
            locks.remove(&lock.key, holder.token()).await?;
        }
    }

    let mut retries = JoinSet::new();
    for order_id in 0..u64::from(ORDERS) {
        retries.spawn(retry(survivor, "finish", order_id));
    }
    join(retries).await?;
    service.stop().await
}

/// Sends a request until its order is no longer locked.
async fn retry(instance: SocketAddr, route: &str, order_id: u64) -> Result {
    loop {
        match post(instance, route, order_id).await? {
            StatusCode::CONFLICT => sleep(POLL_INTERVAL).await,
            status => return check(status == StatusCode::OK, "the retry succeeds"),
        }
    }
}

async fn join(clients: JoinSet<Result>) -> Result {
    clients.join_all().await.into_iter().collect()
}

async fn leave_when_charged(
    shop: &Shop,
    instance: SocketAddr,
    route: &str,
    order_id: u64,
) -> Result {
    let charged = async {
        while !shop.charges().await?.contains(&order_id) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    tokio::select! {
        charged = charged => charged,
        // On a busy machine, the response can arrive first.
        status = post(instance, route, order_id) => check(status? == StatusCode::OK, "the order succeeds"),
    }
}

/// Sends a request on a new connection, which closes if this future is dropped.
async fn post(instance: SocketAddr, route: &str, order_id: u64) -> Result<StatusCode> {
    let stream = TokioIo::new(TcpStream::connect(instance).await?);
    let (mut client, connection) = hyper::client::conn::http1::handshake(stream).await?;
    tokio::spawn(connection);
    let request = Request::post(format!("/{route}/{order_id}"))
        .header(header::HOST, instance.to_string())
        .body(String::new())?;
    Ok(client.send_request(request).await?.status())
}

/// Two instances, with a new database and new keys.
struct Service {
    instances: Vec<Process>,
    addresses: [SocketAddr; 2],
    prefix: String,
    shop: Shop,
    _folder: TempDir,
}

impl Service {
    fn start(server: &Server) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("shop.sqlite");
        let shop = Shop::create(&file, IN_STOCK)?;
        let (file, prefix) = (file.to_string_lossy(), unique_prefix("checkout")?);
        let start = || Process::start(server, &[INSTANCE, &file, &prefix]);
        let instances = vec![start()?, start()?];
        let addresses = [instances[0].line()?.parse()?, instances[1].line()?.parse()?];
        Ok(Self {
            instances,
            addresses,
            prefix,
            shop,
            _folder: folder,
        })
    }

    /// Sends SIGTERM to the instances and waits for them to exit.
    async fn stop(self) -> Result<Totals> {
        for instance in &self.instances {
            instance.signal("TERM")?;
        }
        for instance in self.instances {
            instance.finish()?;
        }
        Ok(Totals {
            calls: self.shop.gateway_calls().await?,
            charges: self.shop.charges().await?.len(),
            sold: IN_STOCK - self.shop.stock().await?,
        })
    }
}
