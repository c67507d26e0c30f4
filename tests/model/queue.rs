//! The wait queue that writers, readers and permit holders share.
//!
//! **Modelled:** reservations in a string or a sorted set, and their expiry; open hand-offs; a turn
//! that a writer passes on, and its next caller's request; late claims and duplicate requests; waiters that stall, die or give up; which waiters are told when to retry;
//! fencing tokens; clients that do not queue; holders whose ACL denies sorted sets. A waiter whose
//! deadline has passed counts as dead. A call without `wait` is modelled as a request followed by
//! leaving the queue.
//!
//! **Left out:** clock drift and messages in flight, which `handoff.rs` covers. Here a request and
//! its reply are one step, and any time can pass between steps. A multi-key call acquires like a
//! client that does not queue. Also left out: the length of a turn, hand-offs within a process,
//! lease extension, and the timed free window.
//!
//! **Bounds:** four processes (five with `MODEL=long`), two permits, one dead process at a time,
//! any number of acquisitions, unbounded time.

use stateright::{Model, Property};

use crate::{Callers, Ticks, breaks, holds, is_long};

const TTL: Ticks = 4;
const RESERVATION: Ticks = 2;
const PERMITS: usize = 2;
/// The interval at which every waiter sends a request.
const POLL: Ticks = 2;
/// The limit for the progress checks: a waiter must acquire the lock within `ROUNDS * N` rounds. In
/// one round, every process that can take a step takes one.
const ROUNDS: usize = 6;

const WRITER_ALONE: &str = "a writer overlaps nobody";
const PERMIT_LIMIT: &str = "permits do not exceed the limit";
const WRITER_FIRST: &str = "no reader overtakes a waiting writer";
const READERS_TOGETHER: &str = "readers at the head enter together";
const PERMIT_PASSED_ON: &str = "a free permit is reserved immediately";
const PERMIT_ORDER: &str = "a permit goes to the first waiter";
const WRITER_ORDER: &str = "a writer overtakes nobody";
const FULL_LEASE: &str = "full lease";
const NEW_FENCE: &str = "each writer has a new fencing token";
const NO_ORPHAN: &str = "no orphan";
const PROMPT_PROGRESS: &str = "prompt progress past one stalled or dead process";
const PROGRESS: &str = "progress if all other processes stall";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Mode {
    Writer,
    Reader,
    Permit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    /// Uses the queue. Writers get fencing tokens.
    Queued(Mode),
    /// Ignores the queue: another library, or an uncontended `SET NX` and its release.
    Outsider(Mode),
    /// A writer that never waits, and whose ACL denies sorted sets. Its release reserves the lock as
    /// a string, even if the first waiter wants a read lock or a permit.
    StringsOnly,
}

/// The protocol, or a deliberately broken variant of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    AsImplemented,
    /// A writer at the front of the queue is given a reservation while readers hold the lock.
    WriterReplacesReaders,
    /// A claim succeeds although its reservation has expired.
    LateClaimSucceeds,
    /// Reservations do not count towards the number of permits.
    ReservationsAreNotCounted,
    /// A reader joins other readers although a writer is waiting.
    ReadersIgnoreQueue,
    /// Advancing the queue makes at most one reservation.
    ReservesOne,
    /// The queue advances before a grant, but not after it.
    NoAdvanceAfterGrant,
    /// The queue advances only when the last holder has left.
    ReservesOnlyFreeKey,
    /// A new waiter joins the queue at the front instead of the back.
    JoinsAtHead,
    /// A claim leaves the reservation's expiry in place.
    ClaimKeepsExpiry,
    /// A reservation sets the expiry of the whole sorted set.
    ReservationShortensKey,
    /// The server mistakes the claim of a reservation for a duplicate of a granted request, and
    /// returns the current fencing token instead of a new one.
    ClaimIsDuplicate,
    /// A waiter that gives up leaves its reservation in the key.
    AbandonsReservation,
    /// An unclaimed reservation stays forever.
    ReservationNeverExpires,
    /// A dead waiter is given a reservation.
    ReservesForDead,
    /// No waiter is told when to retry.
    NoWatcher,
    /// Waiters are told when to retry after a reservation, but not after another waiter has left.
    TellsOnlyAfterReservation,
    /// Waiters are told to retry when the whole sorted set expires, instead of when its earliest
    /// member expires.
    TellsKeyExpiry,
    /// An open hand-off does not tell the first waiter to retry.
    OpenHandOffIsSilent,
    /// A reader gets an open hand-off too.
    OpenToReaders,
    /// A release that passes the turn on does not tell the first waiter to retry.
    PassedTurnIsSilent,
    /// The request that follows such a release assumes that the lock is still free.
    TurnKeepsLock,
    /// A waiter retries only if it is told when to, and never polls.
    NoFallbackRetry,
}

struct WaitQueue<const N: usize> {
    variant: Variant,
    clients: [Client; N],
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State<const N: usize> {
    /// Each process's grant or reservation in the lock key, if it has one.
    members: [Option<Member>; N],
    /// Whether the key is a string, which has one member, rather than a sorted set.
    is_string: bool,
    queue: Vec<usize>,
    /// The process whose current acquisition received the latest fencing token.
    fence_owner: Option<usize>,
    stages: [Stage; N],
    /// `arrived_after[a][b]` is true if `b` was waiting when `a` arrived, and is still waiting.
    /// Only the checked properties read this field, and the protocol does not.
    arrived_after: [[bool; N]; N],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Member {
    expires_in: Ticks,
    is_reservation: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Stage {
    Idle,
    /// The process is in the queue, has not been told when to retry, and relies on polling.
    Sleeping,
    /// The process is in the queue, and has been told to retry in `retry_in` ticks.
    Watching {
        retry_in: Ticks,
    },
    /// Notified of a reservation, which may have expired since.
    Notified,
    /// The body is running. `lease` is the remaining part of a full ttl, regardless of the key's
    /// actual expiry.
    Running {
        lease: Ticks,
    },
    /// A release has passed the turn to the next caller, which may never send its request.
    InTurn,
    /// The process has died. Once the server has no member or queue entry for it, it becomes `Idle`
    /// and represents a new process.
    Dead,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Tick,
    /// A first request, a retry, a claim, or a duplicate after a lost reply.
    Acquire(usize),
    /// The body ends, or the waiter gives up.
    Release(usize),
    /// A writer's body ends, and it reserves nothing if the first waiter is a writer too.
    ReleaseOpenly(usize),
    /// A writer's body ends, and it leaves the lock free for the next caller of its process.
    PassTurn(usize),
    Die(usize),
}

impl Stage {
    fn is_waiting(self) -> bool {
        matches!(
            self,
            Self::Sleeping | Self::Watching { .. } | Self::Notified
        )
    }

    fn is_due(self) -> bool {
        matches!(self, Self::Watching { retry_in: 0 } | Self::Notified)
    }

    fn has_valid_lease(self) -> bool {
        matches!(self, Self::Running { lease: 1.. })
    }
}

impl<const N: usize> State<N> {
    fn is_free(&self) -> bool {
        self.members.iter().all(Option::is_none)
    }

    fn has_reservation(&self, at: usize) -> bool {
        self.members[at].is_some_and(|member| member.is_reservation)
    }

    fn has_grant(&self, at: usize) -> bool {
        self.members[at].is_some_and(|member| !member.is_reservation)
    }

    fn live_entries(&self) -> impl Iterator<Item = usize> {
        self.queue
            .iter()
            .copied()
            .filter(|at| self.stages[*at] != Stage::Dead)
    }

    /// Adds a member to the lock key. Writing a string removes all other members, and so does
    /// writing a sorted set over a string.
    fn write(&mut self, at: usize, member: Member, as_string: bool) {
        if as_string || self.is_string {
            self.members = [None; N];
        }
        self.members[at] = Some(member);
        self.is_string = as_string;
    }

    fn remove(&mut self, at: usize) {
        self.members[at] = None;
        self.is_string &= !self.is_free();
    }

    /// Records that process `at` no longer waits, so serving a later arrival does not count as
    /// overtaking it.
    fn give_up_position(&mut self, at: usize) {
        self.arrived_after
            .iter_mut()
            .for_each(|earlier| earlier[at] = false);
    }

    fn end_acquisition(&mut self, at: usize, stage: Stage) {
        self.stages[at] = stage;
        self.arrived_after[at] = [false; N];
        self.give_up_position(at);
        self.fence_owner.take_if(|owner| *owner == at);
    }

    fn dequeue(&mut self, at: usize) {
        self.queue.retain(|waiter| *waiter != at);
        self.give_up_position(at);
    }

    /// Releases without a reservation, and tells the `first` live waiter to retry.
    fn leave_free(&mut self, at: usize, first: usize, is_silent: bool) {
        self.remove(at);
        self.end_acquisition(at, Stage::Idle);
        while self.queue[0] != first {
            self.dequeue(self.queue[0]);
        }
        if !is_silent {
            self.stages[first] = Stage::Watching { retry_in: 0 };
        }
    }

    fn reserve(&mut self, at: usize, as_string: bool) {
        self.dequeue(at);
        self.write(
            at,
            Member {
                expires_in: RESERVATION,
                is_reservation: true,
            },
            as_string,
        );
        if self.stages[at] != Stage::Dead {
            self.stages[at] = Stage::Notified;
        }
    }
}

/// The steps of the wait queue protocol.
impl<const N: usize> WaitQueue<N> {
    fn mode(&self, at: usize) -> Mode {
        match self.clients[at] {
            Client::Queued(mode) | Client::Outsider(mode) => mode,
            Client::StringsOnly => Mode::Writer,
        }
    }

    fn queues(&self, at: usize) -> bool {
        matches!(self.clients[at], Client::Queued(_))
    }

    fn fits(&self, state: &State<N>, at: usize) -> bool {
        let counts = |member: &&Member| {
            !(member.is_reservation && self.variant == Variant::ReservationsAreNotCounted)
        };
        match self.mode(at) {
            _ if state.is_string => false,
            Mode::Writer => state.is_free(),
            Mode::Reader => true,
            Mode::Permit => state.members.iter().flatten().filter(counts).count() < PERMITS,
        }
    }

    /// Reserves the lock for waiters from the head of the queue, until one conflicts with the
    /// holders or finds no free permit. Returns whether it made a reservation.
    fn advance(&self, state: &mut State<N>) -> bool {
        if self.variant == Variant::ReservesOnlyFreeKey && !state.is_free() {
            return false;
        }
        let mut has_reserved = false;
        while let Some(&head) = state.queue.first() {
            if state.stages[head] == Stage::Dead && self.variant != Variant::ReservesForDead {
                state.dequeue(head);
                continue;
            }
            let is_writer = self.mode(head) == Mode::Writer;
            let replaces =
                self.variant == Variant::WriterReplacesReaders && is_writer && !state.is_string;
            if !(self.fits(state, head) || replaces)
                || has_reserved && self.variant == Variant::ReservesOne
            {
                break;
            }
            state.reserve(head, is_writer);
            if self.variant == Variant::ReservationShortensKey {
                state
                    .members
                    .iter_mut()
                    .flatten()
                    .for_each(|member| member.expires_in = RESERVATION);
            }
            has_reserved = true;
        }
        has_reserved
    }

    /// Tells the first live waiter when to retry. If that waiter is `caller`, it learns the time
    /// from its reply. Any other waiter is notified only if an entry has left the queue.
    fn tell_watchers(
        &self,
        state: &mut State<N>,
        caller: usize,
        has_reserved: bool,
        has_removed: bool,
    ) {
        let tells_all =
            has_reserved || has_removed && self.variant != Variant::TellsOnlyAfterReservation;
        let expiries = state
            .members
            .iter()
            .flatten()
            .map(|member| member.expires_in);
        let expiry = if self.variant == Variant::TellsKeyExpiry {
            expiries.max()
        } else {
            expiries.min()
        };
        let watchers = usize::from(self.variant != Variant::NoWatcher);
        let mut stages = state.stages;
        for at in state
            .live_entries()
            .take(watchers)
            .filter(|at| tells_all || *at == caller)
        {
            stages[at] = Stage::Watching {
                retry_in: expiry.unwrap_or(0),
            };
        }
        state.stages = stages;
    }

    fn grant(&self, state: &mut State<N>, at: usize) {
        let is_claim = state.has_reservation(at);
        let is_duplicate =
            state.has_grant(at) || is_claim && self.variant == Variant::ClaimIsDuplicate;
        if self.clients[at] == Client::Queued(Mode::Writer) && !is_duplicate {
            state.fence_owner = Some(at);
        }
        let keeps_expiry = is_claim && self.variant == Variant::ClaimKeepsExpiry;
        let expires_in = state.members[at]
            .filter(|_| keeps_expiry)
            .map_or(TTL, |member| member.expires_in);
        state.dequeue(at);
        state.write(
            at,
            Member {
                expires_in,
                is_reservation: false,
            },
            self.mode(at) == Mode::Writer,
        );
        state.stages[at] = Stage::Running { lease: TTL };
    }

    fn acquire(&self, state: &mut State<N>, at: usize) {
        if !self.queues(at) {
            if self.fits(state, at) {
                self.grant(state, at);
            }
            return;
        }
        if state.stages[at] == Stage::InTurn
            && (state.is_free() || self.variant == Variant::TurnKeepsLock)
        {
            return self.grant(state, at);
        }
        if state.members[at].is_none() && !state.queue.contains(&at) {
            state.arrived_after[at] =
                std::array::from_fn(|other| state.live_entries().any(|it| it == other));
        }
        let skips_check =
            self.variant == Variant::LateClaimSucceeds && state.stages[at] == Stage::Notified;
        let entries = state.queue.len();
        let mut has_reserved = self.advance(state);
        let has_removed = state.queue.len() < entries;
        let is_next = state.live_entries().next().is_none()
            || self.variant == Variant::ReadersIgnoreQueue && self.mode(at) == Mode::Reader;
        if state.members[at].is_some() || is_next && self.fits(state, at) || skips_check {
            self.grant(state, at);
            if self.variant != Variant::NoAdvanceAfterGrant {
                has_reserved |= self.advance(state);
            }
        } else {
            if !state.queue.contains(&at) {
                let position = if self.variant == Variant::JoinsAtHead {
                    0
                } else {
                    state.queue.len()
                };
                state.queue.insert(position, at);
            }
            state.stages[at] = Stage::Sleeping;
        }
        self.tell_watchers(state, at, has_reserved, has_removed);
    }

    fn release(&self, state: &mut State<N>, at: usize) {
        let entries = state.queue.len();
        let was_holder = state.has_grant(at);
        if was_holder || self.variant != Variant::AbandonsReservation {
            state.remove(at);
        }
        state.dequeue(at);
        state.end_acquisition(at, Stage::Idle);
        match self.clients[at] {
            Client::Queued(_) => {
                let has_reserved = self.advance(state);
                self.tell_watchers(state, at, has_reserved, state.queue.len() < entries);
            }
            Client::StringsOnly if was_holder => {
                let head = state.live_entries().next();
                state.queue.drain(
                    ..state
                        .queue
                        .iter()
                        .take_while(|at| Some(**at) != head)
                        .count(),
                );
                if let Some(head) = head {
                    state.reserve(head, true);
                    self.tell_watchers(state, at, true, true);
                }
            }
            Client::StringsOnly | Client::Outsider(_) => {}
        }
    }

    fn release_openly(&self, state: &mut State<N>, at: usize) {
        let first = state.live_entries().next().filter(|first| {
            let is_writer = self.mode(*first) == Mode::Writer;
            (is_writer || self.variant == Variant::OpenToReaders)
                && self.clients[at] == WRITER
                && state.has_grant(at)
        });
        let Some(first) = first else {
            return self.release(state, at);
        };
        let is_silent = self.variant == Variant::OpenHandOffIsSilent;
        state.leave_free(at, first, is_silent);
    }

    fn pass_turn(&self, state: &mut State<N>, at: usize) {
        let first = state.live_entries().next();
        if let Some(first) = first.filter(|_| self.clients[at] == WRITER && state.has_grant(at)) {
            state.leave_free(at, first, self.variant == Variant::PassedTurnIsSilent);
            state.stages[at] = Stage::InTurn;
        }
    }

    fn tick(&self, state: &mut State<N>) {
        for at in 0..N {
            if let Stage::Watching { retry_in: left } | Stage::Running { lease: left } =
                &mut state.stages[at]
            {
                *left = left.saturating_sub(1);
            }
            let is_frozen =
                self.variant == Variant::ReservationNeverExpires && state.has_reservation(at);
            if let Some(member) = state.members[at].as_mut().filter(|_| !is_frozen) {
                member.expires_in -= 1;
                if member.expires_in == 0 {
                    state.remove(at);
                }
            }
        }
    }

    fn apply(&self, state: &mut State<N>, step: Step) {
        match step {
            Step::Tick => self.tick(state),
            Step::Acquire(at) => self.acquire(state, at),
            Step::Release(at) => self.release(state, at),
            Step::ReleaseOpenly(at) => self.release_openly(state, at),
            Step::PassTurn(at) => self.pass_turn(state, at),
            Step::Die(at) => state.end_acquisition(at, Stage::Dead),
        }
        for at in 0..N {
            if state.stages[at] == Stage::Dead
                && state.members[at].is_none()
                && !state.queue.contains(&at)
            {
                state.stages[at] = Stage::Idle;
            }
        }
    }
}

/// Helpers for the properties.
impl<const N: usize> WaitQueue<N> {
    fn in_mode(&self, mode: Mode) -> impl Iterator<Item = usize> {
        (0..N).filter(move |at| self.mode(*at) == mode)
    }

    /// Returns whether a process in `mode` is admitted ahead of an earlier waiter for which
    /// `is_protected` returns true.
    fn overtakes(
        &self,
        state: &State<N>,
        mode: Mode,
        is_protected: impl Fn(usize) -> bool,
    ) -> bool {
        self.in_mode(mode)
            .filter(|at| state.members[*at].is_some())
            .any(|at| (0..N).any(|other| state.arrived_after[at][other] && is_protected(other)))
    }

    /// Returns whether any next request or release can leave a waiter in `mode` at the head of the
    /// queue although the lock could admit it.
    fn leaves_waiting(&self, state: &State<N>, mode: Mode, limit: usize) -> bool {
        let mut steps = Vec::new();
        self.actions(state, &mut steps);
        steps.retain(
            |step| matches!(step, Step::Acquire(at) | Step::Release(at) | Step::ReleaseOpenly(at) if self.queues(*at)),
        );
        steps.into_iter().any(|step| {
            let mut next = state.clone();
            self.apply(&mut next, step);
            let has_room = !next.is_string && next.members.iter().flatten().count() < limit;
            has_room
                && next
                    .live_entries()
                    .next()
                    .is_some_and(|head| self.mode(head) == mode)
        })
    }

    /// Returns for how long the stalled or dead process `failed` may delay the waiters.
    fn allowed_delay(&self, state: &State<N>, failed: usize) -> Ticks {
        let delay = match state.members[failed] {
            Some(member) => member.expires_in,
            None if state.live_entries().any(|at| at == failed) => POLL + RESERVATION,
            None if state.queue.contains(&failed) => POLL,
            None => 0,
        };
        // Clients that do not queue never tell waiters when to retry, so a waiter may sleep until
        // such a client's lease would have expired.
        if (0..N).all(|at| self.queues(at)) {
            delay
        } else {
            delay + TTL
        }
    }

    /// Returns whether all waiters except `failed` are served within the allowed delay.
    ///
    /// In each round, every other process takes one step: bodies end, and waiters retry at the time
    /// they were told. Waiters also poll, but only if `failed` is in the queue, because the retry
    /// time may then have been sent to `failed` instead. No new caller arrives, because that would
    /// advance the queue. Time passes only in rounds in which no process can take a step.
    fn serves_promptly(&self, state: &State<N>, failed: usize) -> bool {
        let mut state = state.clone();
        let mut is_pending: [bool; N] =
            std::array::from_fn(|at| at != failed && state.stages[at].is_waiting());
        let allowed = self.allowed_delay(&state, failed);
        let polls = state.queue.contains(&failed);
        let mut elapsed = 0;
        for _ in 0..ROUNDS * N {
            if !is_pending.contains(&true) {
                return true;
            }
            let mut is_blocked = true;
            for at in (0..N).filter(|at| *at != failed) {
                let step = match state.stages[at] {
                    Stage::Running { .. } => Step::ReleaseOpenly(at),
                    waiter if waiter.is_due() => Step::Acquire(at),
                    _ => continue,
                };
                self.apply(&mut state, step);
                is_pending[at] &= !state.stages[at].has_valid_lease();
                is_blocked = false;
            }
            if is_blocked {
                if elapsed == allowed {
                    return false;
                }
                elapsed += 1;
                self.apply(&mut state, Step::Tick);
                for stage in state
                    .stages
                    .iter_mut()
                    .filter(|_| polls && elapsed % POLL == 0)
                {
                    if stage.is_waiting() && !stage.is_due() {
                        *stage = Stage::Watching { retry_in: 0 };
                    }
                }
            }
        }
        false
    }

    /// Returns whether `waiter` is served if all other processes stall, so that it has to rely on
    /// polling.
    fn serves_alone(&self, state: &State<N>, waiter: usize) -> bool {
        let mut state = state.clone();
        (0..ROUNDS * N).any(|_| {
            let falls_back =
                state.stages[waiter] == Stage::Sleeping && self.variant != Variant::NoFallbackRetry;
            if state.stages[waiter].is_due() || falls_back {
                self.apply(&mut state, Step::Acquire(waiter));
            }
            let is_served = state.stages[waiter].has_valid_lease();
            self.apply(&mut state, Step::Tick);
            is_served
        })
    }

    /// Returns properties which confirm that the search reaches late claims, polling waiters and
    /// concurrent reservations.
    fn coverage(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::sometimes("a claim is too late", |_, state: &State<N>| {
                let is_late =
                    |at| state.stages[at] == Stage::Notified && !state.has_reservation(at);
                (0..N).any(is_late) && !state.is_free()
            }),
            Property::sometimes("a waiter sleeps", |_, state: &State<N>| {
                state.stages.contains(&Stage::Sleeping)
            }),
        ];
        let shares = |mode| self.in_mode(mode).filter(|at| self.queues(*at)).count() > 1;
        if (shares(Mode::Reader) || shares(Mode::Permit))
            && self.clients.contains(&Client::Queued(Mode::Writer))
        {
            properties.push(Property::sometimes(
                "several reservations exist",
                |_, state: &State<N>| (0..N).filter(|at| state.has_reservation(*at)).count() > 1,
            ));
        }
        properties
    }
}

impl<const N: usize> Model for WaitQueue<N> {
    type State = State<N>;
    type Action = Step;

    fn init_states(&self) -> Vec<State<N>> {
        vec![State {
            members: [None; N],
            is_string: false,
            queue: Vec::new(),
            fence_owner: None,
            stages: [Stage::Idle; N],
            arrived_after: [[false; N]; N],
        }]
    }

    fn actions(&self, state: &State<N>, steps: &mut Vec<Step>) {
        steps.push(Step::Tick);
        for (at, stage) in state
            .stages
            .iter()
            .enumerate()
            .filter(|(_, stage)| **stage != Stage::Dead)
        {
            if self.queues(at) || *stage == Stage::Idle {
                steps.push(Step::Acquire(at));
            }
            if *stage != Stage::Idle {
                steps.extend([
                    Step::Release(at),
                    Step::ReleaseOpenly(at),
                    Step::PassTurn(at),
                ]);
                steps.extend((!state.stages.contains(&Stage::Dead)).then_some(Step::Die(at)));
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
            Property::always(WRITER_ALONE, |model: &Self, state: &State<N>| {
                state
                    .stages
                    .iter()
                    .filter(|stage| stage.has_valid_lease())
                    .count()
                    <= 1
                    || model
                        .in_mode(Mode::Writer)
                        .all(|at| !state.stages[at].has_valid_lease())
            }),
            Property::always(PERMIT_LIMIT, |model: &Self, state: &State<N>| {
                let has_permit =
                    |at: &usize| state.stages[*at].has_valid_lease() || state.has_reservation(*at);
                model.in_mode(Mode::Permit).filter(has_permit).count() <= PERMITS
            }),
            Property::always(WRITER_FIRST, |model: &Self, state: &State<N>| {
                !model.overtakes(state, Mode::Reader, |other| {
                    model.mode(other) == Mode::Writer
                })
            }),
            Property::always(READERS_TOGETHER, |model: &Self, state: &State<N>| {
                !model.leaves_waiting(state, Mode::Reader, usize::MAX)
            }),
            Property::always(PERMIT_PASSED_ON, |model: &Self, state: &State<N>| {
                !model.leaves_waiting(state, Mode::Permit, PERMITS)
            }),
            Property::always(PERMIT_ORDER, |model: &Self, state: &State<N>| {
                !model.overtakes(state, Mode::Permit, |_| true)
            }),
            Property::always(WRITER_ORDER, |model: &Self, state: &State<N>| {
                !model.overtakes(state, Mode::Writer, |_| true)
            }),
            Property::always(FULL_LEASE, |_, state: &State<N>| {
                (0..N).all(|at| !state.stages[at].has_valid_lease() || state.has_grant(at))
            }),
            // No later fencing token is issued while a writer's lease is valid, so the latest token
            // must be that writer's.
            Property::always(NEW_FENCE, |model: &Self, state: &State<N>| {
                let mut writers = model.in_mode(Mode::Writer).filter(|at| model.queues(*at));
                writers
                    .all(|at| !state.stages[at].has_valid_lease() || state.fence_owner == Some(at))
            }),
            Property::always(NO_ORPHAN, |_, state: &State<N>| {
                (0..N).all(|at| state.stages[at] != Stage::Idle || state.members[at].is_none())
            }),
            Property::always(PROGRESS, |model: &Self, state: &State<N>| {
                (0..N).all(|at| !state.stages[at].is_waiting() || model.serves_alone(state, at))
            }),
            Property::always(
                PROMPT_PROGRESS,
                |model: &Self, state: &State<N>| match state
                    .stages
                    .iter()
                    .position(|stage| *stage == Stage::Dead)
                {
                    Some(dead) => model.serves_promptly(state, dead),
                    None => (0..N).all(|stalled| model.serves_promptly(state, stalled)),
                },
            ),
        ];
        properties.extend(self.coverage());
        Self::and_each_holds(N, properties)
    }
}

impl<const N: usize> Callers for WaitQueue<N> {
    fn is_holder(state: &State<N>, caller: usize) -> bool {
        state.stages[caller].has_valid_lease()
    }
}

const WRITER: Client = Client::Queued(Mode::Writer);
const READER: Client = Client::Queued(Mode::Reader);
const PERMIT: Client = Client::Queued(Mode::Permit);

fn check<const N: usize>(clients: [Client; N]) {
    holds(
        &format!("wait queue, {clients:?}"),
        WaitQueue {
            variant: Variant::AsImplemented,
            clients,
        },
    );
}

#[test]
fn queue_is_safe_and_fair_in_every_mode() {
    check([WRITER, WRITER, READER, READER]);
    check([WRITER, READER, READER, READER]);
    check([WRITER, PERMIT, PERMIT, PERMIT]);
    if is_long() {
        check([WRITER, WRITER, READER, READER, READER]);
        check([PERMIT; 5]);
        check([WRITER, READER, PERMIT, PERMIT, PERMIT]);
    }
}

#[test]
fn queue_is_safe_and_fair_beside_clients_that_do_not_queue() {
    check([WRITER, READER, READER, Client::Outsider(Mode::Writer)]);
    check([WRITER, WRITER, READER, Client::Outsider(Mode::Reader)]);
    check([WRITER, PERMIT, PERMIT, Client::Outsider(Mode::Permit)]);
    check([WRITER, READER, READER, Client::StringsOnly]);
    check([PERMIT, PERMIT, PERMIT, Client::StringsOnly]);
}

#[test]
fn checker_rejects_each_broken_protocol() {
    let readers = [WRITER, WRITER, READER, READER];
    let permits = [WRITER, PERMIT, PERMIT, PERMIT];
    let restricted = [WRITER, READER, READER, Client::StringsOnly];
    for (variant, clients, property) in [
        (Variant::WriterReplacesReaders, readers, WRITER_ALONE),
        (Variant::LateClaimSucceeds, readers, WRITER_ALONE),
        (Variant::LateClaimSucceeds, permits, PERMIT_LIMIT),
        (Variant::ReservationsAreNotCounted, permits, PERMIT_LIMIT),
        (Variant::ReadersIgnoreQueue, readers, WRITER_FIRST),
        (Variant::ReservesOne, readers, READERS_TOGETHER),
        (Variant::NoAdvanceAfterGrant, restricted, READERS_TOGETHER),
        (Variant::ReservesOnlyFreeKey, permits, PERMIT_PASSED_ON),
        (Variant::JoinsAtHead, permits, PERMIT_ORDER),
        (Variant::JoinsAtHead, readers, WRITER_ORDER),
        (Variant::ClaimKeepsExpiry, readers, FULL_LEASE),
        (Variant::ReservationShortensKey, permits, FULL_LEASE),
        (Variant::ClaimIsDuplicate, readers, NEW_FENCE),
        (Variant::AbandonsReservation, readers, NO_ORPHAN),
        (Variant::ReservationNeverExpires, readers, PROMPT_PROGRESS),
        (Variant::ReservesForDead, readers, PROMPT_PROGRESS),
        (Variant::NoWatcher, readers, PROMPT_PROGRESS),
        (Variant::TellsOnlyAfterReservation, readers, PROMPT_PROGRESS),
        (Variant::TellsKeyExpiry, readers, PROMPT_PROGRESS),
        (Variant::OpenHandOffIsSilent, readers, PROMPT_PROGRESS),
        (Variant::OpenToReaders, readers, READERS_TOGETHER),
        (Variant::PassedTurnIsSilent, readers, PROMPT_PROGRESS),
        (Variant::TurnKeepsLock, readers, WRITER_ALONE),
        (Variant::NoFallbackRetry, readers, PROGRESS),
    ] {
        breaks(
            &format!("{variant:?}"),
            WaitQueue { variant, clients },
            property,
        );
    }
}
