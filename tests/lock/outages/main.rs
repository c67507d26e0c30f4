//! A server that is down, slow or rejects commands. A fault that needs Cluster, Sentinel or a
//! quorum is tested in `topologies`, unless the test repeats it on every topology.
//!
//! | The test checks | Module |
//! |---|---|
//! | The error that a call returns during the outage | `unavailable` |
//! | The first calls after the outage | `recovery` |
//! | Waiting calls during a planned restart or failover | `maintenance` |
//! | Which errors a waiter outlasts, and what that costs | `waiters` |
//! | A lock that is already held | `server_conditions` |
//! | An error reply that the manager retries, such as `LOADING` | `temporary_errors` |
//! | A connection that the server closes as soon as it is opened | `turned_away` |
//! | One reply that arrives after the response timeout | `late_replies` |
//! | The first waiter or `lost()` on a connection with slow replies | `slow_link` |
//! | The load that the library puts on a slow server | `slow_server` |
//! | Cleanups behind a proxy that replies with errors | `proxy_errors` |
//! | Retries behind a proxy that times out before the manager | `proxy_timeouts` |

mod late_replies;
mod maintenance;
mod proxy_errors;
mod proxy_timeouts;
mod recovery;
mod server_conditions;
mod slow_link;
mod slow_server;
mod temporary_errors;
mod turned_away;
mod unavailable;
mod waiters;
