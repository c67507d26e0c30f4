//! Hand-off between processes: a release reserves the lock for the first waiter, which claims it
//! with an ordinary request.
//!
//! **Modelled:** the wait queue; reservations and their expiry; claims, including late ones; open
//! hand-offs, and callers without `wait` that win their gaps;
//! requests, replies and notifications with arbitrary delays, which covers stalled processes;
//! waiters that retry or give up; clock drift; other libraries, which do not queue.
//!
//! **Left out:** broken connections and requests that arrive after their caller gave up, which
//! `single.rs` covers; hand-off within a process; the timed free window.
//!
//! **Bounds:** two processes (three with `MODEL=long`), any number of acquisitions, unbounded time.

use stateright::{Model, Property};

use crate::{Callers, Ticks, breaks, holds, is_long};

const TTL: Ticks = 4;
const RESERVATION: Ticks = 2;
const DRIFT: Ticks = 1;
/// The limit for the progress check: a waiter must acquire the lock within `ROUNDS * N` rounds. In
/// one round, every process that can take a step takes one.
const ROUNDS: usize = 12;

/// How a process locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    /// This library, called with `wait`.
    Queued,
    /// This library, called without `wait`. It sets the key if it is free, and releases through the
    /// queue.
    WithoutWait,
    /// Another library. It does not use the queue: it sets the key if it is free, and deletes it on
    /// release.
    Foreign,
}

/// The protocol, or a deliberately broken variant of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    AsImplemented,
    /// The body starts as soon as the notification arrives, without a claim.
    ShortLease,
    /// A claim succeeds but leaves the reservation's expiry on the key.
    ClaimKeepsExpiry,
    /// A claim succeeds even if another process has taken the key since the reservation.
    LateClaimOverwrites,
    /// An unclaimed reservation stays forever.
    ReservationNeverExpires,
    /// A waiter that gives up leaves its entry in the queue.
    AbandonsQueueEntry,
    /// A free lock goes to whichever request arrives first.
    IgnoresQueue,
    /// Only a release makes a reservation, so no waiter is served after a holder's key has expired.
    OnlyReleaseReserves,
    /// A holder that has not waited in the queue makes an open hand-off too.
    AlwaysOpen,
    /// A free lock is never granted, which satisfies every safety property.
    NeverGrants,
}

struct HandOff<const N: usize> {
    variant: Variant,
    clients: [Client; N],
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State<const N: usize> {
    key: Option<Key>,
    queue: Vec<usize>,
    processes: [Process; N],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Key {
    owner: usize,
    expires_in: Ticks,
    is_reservation: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Process {
    stage: Stage,
    /// The time until the local deadline that the library computes.
    deadline: Ticks,
    /// The remaining time that the user may rely on: the ttl minus the clock drift, counted from
    /// the last acquire request. Only the "full lease" property reads this field.
    full_lease: Ticks,
    /// The server's clock has ticked and this process's clock has not yet.
    is_behind: bool,
    /// The number of times that the queue has served another process since this process joined it.
    overtaken: usize,
    /// The open hand-offs to this process since it joined the queue.
    open_handoffs: u8,
    /// The queue has given the process the lock without a reservation.
    passes_openly: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    #[default]
    Idle,
    /// An acquire request is in flight.
    Requesting,
    /// The last request was rejected.
    Waiting,
    /// The notification of a reservation is in flight. The reservation may have expired since.
    Notified,
    /// The acquire request that follows a notification is in flight.
    Claiming,
    /// A successful reply is in flight.
    Granted,
    /// The body is running.
    Running,
    /// A request to release the lock, the reservation or the queue entry is in flight.
    Releasing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    ServerTick,
    ProcessTick(usize),
    SendAcquire(usize),
    ExecuteAcquire(usize),
    ReceiveGrant(usize),
    ReceiveNotification(usize),
    /// The body ends, or the waiter gives up.
    SendRelease(usize),
    ExecuteRelease(usize),
}

impl Process {
    fn has_valid_lease(self) -> bool {
        self.stage == Stage::Running && self.deadline > 0
    }

    fn send_acquire(&mut self, stage: Stage) {
        self.stage = stage;
        self.deadline = TTL - DRIFT;
        self.full_lease = TTL - DRIFT;
    }

    /// Starts the body, or retries if the lease has already expired.
    fn start_body(&mut self) {
        if self.deadline > 0 {
            self.stage = Stage::Running;
        } else {
            self.send_acquire(Stage::Requesting);
        }
    }
}

impl<const N: usize> State<N> {
    fn is_owner(&self, process: usize) -> bool {
        self.key.is_some_and(|key| key.owner == process)
    }

    fn set_full_ttl(&mut self, owner: usize) {
        self.key = Some(Key {
            owner,
            expires_in: TTL,
            is_reservation: false,
        });
    }

    /// Removes the process that gets the lock from the queue, and records that it overtook every
    /// remaining waiter.
    fn dequeue(&mut self, served: usize) {
        self.queue.retain(|waiter| *waiter != served);
        self.processes[served].overtaken = 0;
        self.processes[served].open_handoffs = 0;
        for waiter in &self.queue {
            let overtaken = &mut self.processes[*waiter].overtaken;
            *overtaken = N.min(*overtaken + 1);
        }
    }
}

impl<const N: usize> HandOff<N> {
    fn queues(&self, process: usize) -> bool {
        self.clients[process] == Client::Queued
    }

    /// Reserves the free lock for the first waiter, if there is one.
    fn reserve(&self, state: &mut State<N>) {
        let Some(&first) = state.queue.first() else {
            return;
        };
        state.dequeue(first);
        state.key = Some(Key {
            owner: first,
            expires_in: RESERVATION,
            is_reservation: true,
        });
        let waiter = &mut state.processes[first];
        // Notify only a waiter with no request in flight. A request that is already in flight
        // claims the reservation, or releases it.
        if waiter.stage == Stage::Waiting {
            waiter.stage = Stage::Notified;
            if self.variant == Variant::ShortLease {
                waiter.deadline = RESERVATION - DRIFT;
            }
        }
    }

    fn execute_acquire(&self, state: &mut State<N>, process: usize) {
        let queues = self.queues(process);
        let is_queued = state.queue.contains(&process);
        let is_claim = state.processes[process].stage == Stage::Claiming;
        let was_owner = state.is_owner(process);
        if was_owner {
            if self.variant != Variant::ClaimKeepsExpiry {
                state.set_full_ttl(process);
            }
        } else if is_claim && self.variant == Variant::LateClaimOverwrites {
            state.set_full_ttl(process);
        } else if state.key.is_none() && self.variant != Variant::NeverGrants {
            let is_next = state.queue.first().is_none_or(|first| *first == process);
            if !queues {
                state.set_full_ttl(process);
            } else if is_next || self.variant == Variant::IgnoresQueue {
                state.dequeue(process);
                state.set_full_ttl(process);
            } else if is_queued && self.variant != Variant::OnlyReleaseReserves {
                self.reserve(state);
            }
        }
        let is_granted = state.is_owner(process);
        state.processes[process].stage = if is_granted {
            Stage::Granted
        } else {
            Stage::Waiting
        };
        state.processes[process].passes_openly = is_granted && is_queued && !was_owner;
        if !is_granted && queues && !is_queued {
            state.queue.push(process);
        }
    }

    fn execute_release(&self, state: &mut State<N>, process: usize) {
        if self.variant != Variant::AbandonsQueueEntry {
            state.queue.retain(|waiter| *waiter != process);
        }
        let released = std::mem::take(&mut state.processes[process]);
        let is_open = released.passes_openly || self.variant == Variant::AlwaysOpen;
        if state.is_owner(process) {
            state.key = None;
            if let Some(&first) = state.queue.first()
                && is_open
            {
                let count = &mut state.processes[first].open_handoffs;
                *count = 2.min(*count + 1);
            } else if self.clients[process] != Client::Foreign
                && self.variant != Variant::IgnoresQueue
            {
                self.reserve(state);
            }
        }
    }

    fn apply(&self, state: &mut State<N>, step: Step) {
        match step {
            Step::ServerTick => {
                let is_frozen = self.variant == Variant::ReservationNeverExpires;
                if let Some(key) = state
                    .key
                    .as_mut()
                    .filter(|key| !(is_frozen && key.is_reservation))
                {
                    key.expires_in -= 1;
                }
                state.key.take_if(|key| key.expires_in == 0);
                for process in &mut state.processes {
                    process.is_behind = process.deadline > 0 || process.full_lease > 0;
                }
            }
            Step::ProcessTick(at) => {
                let process = &mut state.processes[at];
                process.is_behind = false;
                process.deadline = process.deadline.saturating_sub(1);
                process.full_lease = process.full_lease.saturating_sub(1);
            }
            Step::SendAcquire(at) => state.processes[at].send_acquire(Stage::Requesting),
            Step::ExecuteAcquire(at) => self.execute_acquire(state, at),
            Step::ReceiveNotification(at) if self.variant != Variant::ShortLease => {
                state.processes[at].send_acquire(Stage::Claiming);
            }
            Step::ReceiveNotification(at) | Step::ReceiveGrant(at) => {
                state.processes[at].start_body();
            }
            Step::SendRelease(at) => {
                state.processes[at] = Process {
                    stage: Stage::Releasing,
                    passes_openly: state.processes[at].passes_openly,
                    ..Process::default()
                }
            }
            Step::ExecuteRelease(at) => self.execute_release(state, at),
        }
    }

    /// Returns the next step of a process that runs normally and wants the lock again after each
    /// release.
    fn fair_step(state: &State<N>, at: usize) -> Option<Step> {
        match state.processes[at].stage {
            Stage::Waiting if state.key.is_some() => None,
            Stage::Idle | Stage::Waiting => Some(Step::SendAcquire(at)),
            Stage::Requesting | Stage::Claiming => Some(Step::ExecuteAcquire(at)),
            Stage::Notified => Some(Step::ReceiveNotification(at)),
            Stage::Granted => Some(Step::ReceiveGrant(at)),
            Stage::Running => Some(Step::SendRelease(at)),
            Stage::Releasing => Some(Step::ExecuteRelease(at)),
        }
    }

    /// Returns whether `waiter` acquires the lock if every process but `stalled` takes one step in
    /// each round. Time passes only in rounds in which no process can take a step.
    fn is_served(&self, state: &State<N>, waiter: usize, stalled: Option<usize>) -> bool {
        let mut state = state.clone();
        for _ in 0..ROUNDS * N {
            let mut is_blocked = true;
            for at in (0..N).filter(|at| Some(*at) != stalled) {
                if let Some(step) = Self::fair_step(&state, at) {
                    self.apply(&mut state, step);
                    is_blocked = false;
                }
                if state.processes[waiter].has_valid_lease() {
                    return true;
                }
            }
            if is_blocked {
                self.apply(&mut state, Step::ServerTick);
                (0..N).for_each(|at| self.apply(&mut state, Step::ProcessTick(at)));
            }
        }
        false
    }

    /// Returns the processes that want the lock and use the queue. The others are excluded, because
    /// they get the lock only if they happen to find it free.
    fn waiters(&self, state: &State<N>) -> impl Iterator<Item = usize> {
        (0..N).filter(|at| {
            let waits = !matches!(
                state.processes[*at].stage,
                Stage::Idle | Stage::Running | Stage::Releasing
            );
            waits && self.queues(*at)
        })
    }
}

impl<const N: usize> Model for HandOff<N> {
    type State = State<N>;
    type Action = Step;

    fn init_states(&self) -> Vec<State<N>> {
        vec![State {
            key: None,
            queue: Vec::new(),
            processes: [Process::default(); N],
        }]
    }

    fn actions(&self, state: &State<N>, steps: &mut Vec<Step>) {
        if state.processes.iter().all(|process| !process.is_behind) {
            steps.push(Step::ServerTick);
        }
        for (at, process) in state.processes.iter().enumerate() {
            if process.is_behind {
                steps.push(Step::ProcessTick(at));
            }
            match process.stage {
                Stage::Idle => steps.push(Step::SendAcquire(at)),
                Stage::Requesting | Stage::Claiming => steps.push(Step::ExecuteAcquire(at)),
                Stage::Waiting => steps.extend([Step::SendAcquire(at), Step::SendRelease(at)]),
                // The waiter may retry or give up before the notification arrives, or without ever
                // receiving it.
                Stage::Notified => {
                    steps.extend([
                        Step::ReceiveNotification(at),
                        Step::SendAcquire(at),
                        Step::SendRelease(at),
                    ]);
                }
                Stage::Granted => steps.extend([Step::ReceiveGrant(at), Step::SendRelease(at)]),
                Stage::Running => steps.push(Step::SendRelease(at)),
                Stage::Releasing => steps.push(Step::ExecuteRelease(at)),
            }
        }
    }

    fn next_state(&self, state: &State<N>, step: Step) -> Option<State<N>> {
        let mut next = state.clone();
        self.apply(&mut next, step);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("exclusion", |_, state: &State<N>| {
                state
                    .processes
                    .iter()
                    .filter(|process| process.has_valid_lease())
                    .count()
                    <= 1
            }),
            Property::always("no grant lost", |_, state: &State<N>| {
                (0..N).all(|at| !state.processes[at].has_valid_lease() || state.is_owner(at))
            }),
            // This property uses the requested ttl, not the deadline that the library computes.
            Property::always("full lease", |_, state: &State<N>| {
                (0..N).all(|at| {
                    let process = state.processes[at];
                    process.stage != Stage::Running || process.full_lease == 0 || state.is_owner(at)
                })
            }),
            Property::always("no orphan", |_, state: &State<N>| {
                state
                    .key
                    .is_none_or(|key| state.processes[key.owner].stage != Stage::Idle)
            }),
            // While a process waits, the queue serves each other process at most once.
            Property::always("bounded overtaking", |_, state: &State<N>| {
                state.processes.iter().all(|process| process.overtaken < N)
            }),
            // The winner of a gap reserves the lock for the waiter that has lost it.
            Property::always("one gap for each waiter", |_, state: &State<N>| {
                state
                    .processes
                    .iter()
                    .all(|process| process.open_handoffs < 2)
            }),
            Property::always("progress", |model: &Self, state: &State<N>| {
                model
                    .waiters(state)
                    .all(|waiter| model.is_served(state, waiter, None))
            }),
            Property::always(
                "progress past a stalled process",
                |model: &Self, state: &State<N>| {
                    model.waiters(state).all(|waiter| {
                        (0..N).all(|stalled| {
                            stalled == waiter || model.is_served(state, waiter, Some(stalled))
                        })
                    })
                },
            ),
        ];
        // These properties confirm that the search reaches timely claims, late claims and expired
        // reservations. Process 0 gets a reservation only if the other process uses the queue.
        if self.queues(1) {
            properties.extend([
                Property::sometimes("a hand-off is open", |_, state: &State<N>| {
                    state.processes[0].open_handoffs > 0
                }),
                Property::sometimes("a claim is in time", |_, state: &State<N>| {
                    state.processes[0].stage == Stage::Claiming && state.is_owner(0)
                }),
                Property::sometimes("a reservation expires", |_, state: &State<N>| {
                    state.processes[0].stage == Stage::Notified && state.key.is_none()
                }),
                Property::sometimes("a claim is too late", |_, state: &State<N>| {
                    state.processes[0].stage == Stage::Claiming
                        && state.processes[1].has_valid_lease()
                }),
            ]);
        }
        Self::and_each_holds(N, properties)
    }
}

impl<const N: usize> Callers for HandOff<N> {
    fn is_holder(state: &State<N>, caller: usize) -> bool {
        state.processes[caller].has_valid_lease()
    }
}

#[test]
fn handoff_is_safe_and_fair_beside_each_kind_of_client() {
    use Client::{Foreign, Queued, WithoutWait};

    let variant = Variant::AsImplemented;
    for clients in [[Queued, Queued], [Queued, Foreign], [Queued, WithoutWait]] {
        holds(
            &format!("hand-off, {clients:?}"),
            HandOff { variant, clients },
        );
    }
    if is_long() {
        for clients in [
            [Queued, Queued, Queued],
            [Queued, Queued, Foreign],
            [Queued, Queued, WithoutWait],
        ] {
            holds(
                &format!("hand-off, {clients:?}"),
                HandOff { variant, clients },
            );
        }
    }
}

#[test]
fn checker_rejects_each_broken_protocol() {
    for (variant, property) in [
        (Variant::ShortLease, "full lease"),
        (Variant::ClaimKeepsExpiry, "full lease"),
        (Variant::ClaimKeepsExpiry, "exclusion"),
        (Variant::LateClaimOverwrites, "exclusion"),
        (Variant::LateClaimOverwrites, "no grant lost"),
        (
            Variant::ReservationNeverExpires,
            "progress past a stalled process",
        ),
        (Variant::AbandonsQueueEntry, "no orphan"),
        (Variant::IgnoresQueue, "bounded overtaking"),
        (
            Variant::OnlyReleaseReserves,
            "progress past a stalled process",
        ),
        (Variant::NeverGrants, "progress"),
    ] {
        breaks(
            &format!("{variant:?}"),
            HandOff {
                variant,
                clients: [Client::Queued; 2],
            },
            property,
        );
    }
}

#[test]
fn checker_rejects_an_open_handoff_by_the_winner_of_a_gap() {
    let model = HandOff {
        variant: Variant::AlwaysOpen,
        clients: [Client::Queued, Client::WithoutWait],
    };
    breaks("AlwaysOpen", model, "one gap for each waiter");
}
