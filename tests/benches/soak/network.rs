//! The proxies between the children and the servers, and the faults that they inject.
//!
//! Each child has a separate proxy for each address. Sentinels and Cluster nodes announce the real
//! addresses, so a child translates them with an [`AddressMap`]. The servers reach each other
//! directly.

use std::fmt;
use std::time::Duration;

use tests::clock::sleep;
use tests::free_port;
use tests::proxy::{Fault, Flow, Proxy};
use tests::quorum::url_of;
use tests::sentinels::NAME;
use tests::server::RedisServer;

use crate::CHILDREN;
use crate::servers::Servers;
use crate::topology::Topology;

/// How long the proxies wait for requests whose connections they are to cut.
const CUT_PERIOD: Duration = Duration::from_millis(500);

/// The processes whose connections a fault affects.
#[derive(Clone, Copy)]
pub(crate) enum Target {
    One(usize),
    Everyone,
}

/// A fault of the connections to all servers, including the Sentinels.
#[derive(Clone, Copy)]
pub(crate) enum NetworkFault {
    /// Each affected proxy closes this many connections instead of forwarding a request.
    CutRequests(u64),
    /// Each affected proxy closes this many connections after forwarding a request, so the reply is
    /// lost.
    CutReplies(u64),
    /// Requests are delayed by the first duration, and arrive even if their client has
    /// disconnected. The fault lasts for the second duration.
    DelayRequests(Duration, Duration),
    /// Replies are delayed by the first duration. The fault lasts for the second duration.
    DelayReplies(Duration, Duration),
    /// The server receives requests, but its replies are lost.
    DropReplies(Duration),
    /// All traffic is lost in both directions, including that of new connections.
    BlackHole(Duration),
}

/// The addresses of a run, and the proxies in front of them.
pub(crate) struct Network {
    topology: Topology,
    /// The ports of the servers that the connection URL lists.
    listed: Vec<u16>,
    /// The ports that a data server can have. If servers move, there is one more port than servers.
    data_ports: Vec<u16>,
    /// For each child, its proxies and the port that each stands for.
    proxies: Vec<Vec<(u16, Proxy)>>,
}

impl Network {
    pub(crate) fn start(topology: Topology, servers: &Servers) -> Self {
        let ports = |servers: &[RedisServer]| servers.iter().map(RedisServer::port).collect();
        let listed: Vec<u16> = ports(servers.listed());
        let mut data_ports: Vec<u16> = ports(servers.all());
        data_ports.extend(topology.moves_servers().then(free_port));
        let proxies = || {
            let sentinels = listed.iter().filter(|port| !data_ports.contains(port));
            let ports = data_ports.iter().chain(sentinels);
            ports
                .filter(|_| topology.has_proxies())
                .map(|port| (*port, Proxy::start(*port)))
                .collect()
        };
        let proxies = (0..CHILDREN).map(|_| proxies()).collect();
        Self {
            topology,
            listed,
            data_ports,
            proxies,
        }
    }

    /// Returns the connection URL of a child.
    pub(crate) fn url(&self, child: usize) -> String {
        let map = self.address_map(child);
        let ports = self.listed.iter().map(|port| map.translate(*port));
        match self.topology {
            Topology::Single => url_of("redis", ports),
            Topology::Sentinel => format!("{}/{NAME}", url_of("redis+sentinel", ports)),
            Topology::Cluster | Topology::Resharding => url_of("redis+cluster", ports),
            Topology::Quorum => url_of("redis+quorum", ports),
        }
    }

    pub(crate) fn address_map(&self, child: usize) -> AddressMap {
        let proxies = self.proxies[child].iter();
        AddressMap(proxies.map(|(port, proxy)| (*port, proxy.port())).collect())
    }

    pub(crate) fn data_ports(&self) -> &[u16] {
        &self.data_ports
    }

    /// Returns the port that no data server has at the moment.
    pub(crate) fn vacant_port(&self, servers: &Servers) -> u16 {
        let is_vacant = |port: &u16| servers.all().iter().all(|server| server.port() != *port);
        let vacant = self.data_ports.iter().copied().find(is_vacant);
        vacant.expect("a topology whose servers move has a spare port")
    }

    /// Makes the children's new connections to `port` lead to `target`.
    pub(crate) fn redirect(&self, port: u16, target: u16) {
        let proxies = self.proxies.iter().flatten();
        proxies
            .filter(|(of, _)| *of == port)
            .for_each(|(_, proxy)| proxy.set_target(target));
    }

    /// Returns the number of requests that the proxies have received since the last call.
    pub(crate) fn take_request_count(&self) -> u64 {
        self.of(Target::Everyone)
            .map(|proxy| proxy.take_commands().len() as u64)
            .sum()
    }

    /// Injects a fault, and reverts it after its duration.
    pub(crate) async fn inject(&self, target: Target, fault: NetworkFault) {
        let each = |action: &dyn Fn(&Proxy)| self.of(target).for_each(action);
        let cut = async |times, how: Fault| {
            each(&|proxy| (0..times).for_each(|_| proxy.next("*", how.clone())));
            sleep(CUT_PERIOD).await;
        };
        match fault {
            NetworkFault::CutRequests(times) => cut(times, Fault::CutRequest).await,
            NetworkFault::CutReplies(times) => cut(times, Fault::CutReply).await,
            NetworkFault::DelayRequests(delay, time) => {
                each(&|proxy| proxy.requests(Flow::Delay(delay)));
                sleep(time).await;
                // The proxy still delivers the delayed requests after the clients are disconnected,
                // so they can arrive after requests sent on new connections.
                each(&Proxy::cut_clients);
            }
            NetworkFault::DelayReplies(delay, time) => {
                each(&|proxy| proxy.replies(Flow::Delay(delay)));
                sleep(time).await;
            }
            NetworkFault::DropReplies(time) => {
                each(&|proxy| proxy.replies(Flow::Hold));
                sleep(time).await;
                // Close the connections to discard the withheld replies. Leaving them open would be
                // unrealistic, because a TCP stream never continues after missing data.
                each(&Proxy::cut);
            }
            NetworkFault::BlackHole(time) => {
                each(&Proxy::black_hole);
                sleep(time).await;
            }
        }
        each(&Proxy::pass);
    }

    /// For this duration, half of the children cannot reach the first two of five servers, and the
    /// other half cannot reach the last two.
    pub(crate) async fn split(&self, time: Duration) {
        let (half, other) = self.proxies.split_at(CHILDREN / 2);
        let cut = || {
            half.iter()
                .flat_map(|of| &of[..2])
                .chain(other.iter().flat_map(|of| &of[3..]))
                .map(|(_, proxy)| proxy)
        };
        cut().for_each(Proxy::black_hole);
        sleep(time).await;
        cut().for_each(Proxy::pass);
    }

    fn of(&self, target: Target) -> impl Iterator<Item = &Proxy> {
        let children = match target {
            Target::One(child) => child..child + 1,
            Target::Everyone => 0..CHILDREN,
        };
        let proxies = self.proxies[children].iter().flatten();
        proxies.map(|(_, proxy)| proxy)
    }
}

/// The ports of the servers, each with the port of one child's proxy for it.
#[derive(Clone, Default)]
pub(crate) struct AddressMap(Vec<(u16, u16)>);

impl AddressMap {
    /// Returns the port of the proxy for `port`, or `port` itself if it has no proxy.
    pub(crate) fn translate(&self, port: u16) -> u16 {
        let found = self.0.iter().find(|(server, _)| *server == port);
        found.map_or(port, |(_, proxy)| *proxy)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let pairs = text.split_terminator(',').map(|pair| {
            let (server, proxy) = pair.split_once('=')?;
            server.parse().ok().zip(proxy.parse().ok())
        });
        pairs.collect::<Option<_>>().map(Self)
    }
}

/// Formats the text that [`AddressMap::parse`] parses.
impl fmt::Display for AddressMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut pairs = self.0.iter();
        pairs.try_for_each(|(server, proxy)| write!(f, "{server}={proxy},"))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(child) => write!(f, "process {child}"),
            Self::Everyone => write!(f, "all processes"),
        }
    }
}

/// Formats the parameters of the fault.
impl fmt::Display for NetworkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CutRequests(times) | Self::CutReplies(times) => write!(f, "{times} times each"),
            Self::DelayRequests(delay, time) | Self::DelayReplies(delay, time) => {
                write!(f, "by {delay:?}, for {time:?}")
            }
            Self::DropReplies(time) | Self::BlackHole(time) => write!(f, "for {time:?}"),
        }
    }
}
