//! Turns among processes: a release gives the lock to the first in the queue, which hears of that some time later.
//!
//! **Modelled:** `turn.lua`, whose grants are short; messages that take any time; a process that is too late for its grant, asks
//! again, or leaves the queue; the deadline of a grant, which is counted from the server's last answer by the server's clock;
//! clocks that drift.
//!
//! **Left out:** connections that end, and the extension of a short grant, which `single.rs` has; the moments at which the lock is
//! left free for those who are in no queue; processes that do not hear; what wakes a waiter besides its grant.
//!
//! **Bounds:** two processes (`MODEL=long`: three) with any number of acquisitions. Time has no bound.

use stateright::{Model, Property};

use crate::{Callers, Ticks, breaks, holds, is_long};

/// How long a grant lasts: the ttl, and the short time of one that is handed over, are the same here.
const TTL: Ticks = 3;
const DRIFT: Ticks = 1;
/// What is older than this is too late in any case.
const OLD: i8 = 5;
/// A waiter holds within so many fair rounds for each process. A turn that is heard of too late takes five.
const ROUNDS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    AsImplemented,
    /// The deadline is counted from when the message has arrived.
    CountsFromMessage,
    /// It is counted from the last request, although another one's answer had the time.
    CountsFromAnyRequest,
    /// One that leaves does not give up its place in the queue.
    LeavesItsPlace,
    /// A free lock goes to the first that asks.
    OutOfTurn,
    /// Nobody is granted the lock, so nobody is overtaken.
    NeverGrants,
    /// Only a release serves the queue: nobody does after a key has expired.
    WaitsForRelease,
}

struct HandOver<const N: usize>(Variant);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State<const N: usize> {
    key: Option<(usize, Ticks)>,
    queue: Vec<usize>,
    callers: [Caller; N],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Caller {
    stage: Stage,
    believed: Ticks,
    is_behind: bool,
    /// Its own time since it asked last, less the server's time from its answer to the grant.
    age: i8,
    /// How often another one was granted the lock since it came into the queue.
    overtaken: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Stage {
    #[default]
    Idle,
    /// Its request is on its way.
    Asking,
    /// The answer is on its way, that it was granted the lock.
    Granted,
    /// It waits in the queue, whether it has heard of that or not.
    Waiting,
    /// It was granted the lock in its turn, and the message is on its way.
    Called,
    Held,
    /// It gives up the lock, or its place.
    Leaving,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    ServerTicks,
    Ticks(usize),
    Asks(usize),
    CarriesOut(usize),
    Hears(usize),
    /// While the news of its grant is on its way, it is answered outside the queue that the lock is held.
    AsksOutside(usize),
    Leaves(usize),
    GivesUp(usize),
}

impl<const N: usize> HandOver<N> {
    /// Notes that this caller has the lock.
    fn grant(state: &mut State<N>, to: usize) {
        state.key = Some((to, TTL));
        state.queue.retain(|waiting| *waiting != to);
        for waiting in &state.queue {
            let overtaken = &mut state.callers[*waiting].overtaken;
            *overtaken = (*overtaken + 1).min(u8::try_from(N).unwrap_or(u8::MAX));
        }
        state.callers[to].overtaken = 0;
    }

    /// The free lock goes to the first in the queue.
    fn hand_on(state: &mut State<N>) {
        state.key = None;
        if let Some(first) = state.queue.first().copied() {
            Self::grant(state, first);
            // One that is gone, or is asking again, does not hear the message.
            if state.callers[first].stage == Stage::Waiting {
                state.callers[first].stage = Stage::Called;
            }
        }
    }

    /// The server carries out a request for the lock.
    fn carry_out(&self, state: &mut State<N>, at: usize) {
        let is_mine = state.key.is_some_and(|(of, _)| of == at);
        let waits = state.queue.contains(&at);
        let hands_on = match self.0 {
            Variant::NeverGrants => false,
            Variant::WaitsForRelease => state.queue.is_empty(),
            _ => waits || state.queue.is_empty(),
        };
        if state.key.is_none() && self.0 == Variant::OutOfTurn {
            Self::grant(state, at);
        } else if state.key.is_none() && hands_on {
            if !waits {
                state.queue.push(at);
            }
            Self::hand_on(state);
        } else if is_mine {
            state.key = Some((at, TTL));
        }
        if state.key.is_some_and(|(of, _)| of == at) {
            state.callers[at].stage = Stage::Granted;
        } else {
            if !state.queue.contains(&at) {
                state.queue.push(at);
            }
            state.callers[at].stage = Stage::Waiting;
        }
    }

    /// The caller hears of its grant.
    fn hear(&self, caller: &mut Caller) {
        let counts_from_message = self.0 == Variant::CountsFromMessage && caller.stage == Stage::Called;
        let age = if counts_from_message { 0 } else { caller.age.max(0) };
        let lasts = TTL - DRIFT;
        let believed = lasts.saturating_sub(age.unsigned_abs());
        if believed > 0 {
            (caller.stage, caller.believed, caller.age) = (Stage::Held, believed, 0);
        } else {
            // It asks again: the lock may still be its own.
            (caller.stage, caller.age) = (Stage::Asking, 0);
        }
    }

    fn give_up(&self, state: &mut State<N>, at: usize) {
        if state.key.is_some_and(|(of, _)| of == at) {
            if self.0 == Variant::OutOfTurn {
                state.key = None;
            } else {
                Self::hand_on(state);
            }
        } else if self.0 != Variant::LeavesItsPlace {
            state.queue.retain(|waiting| *waiting != at);
        }
        state.callers[at] = Caller::default();
    }

    /// Whether this caller comes to hold the lock if, from here on, all take one step in each round. No time passes.
    fn is_served(&self, state: &State<N>, waiter: usize) -> bool {
        let (mut state, mut possible) = (state.clone(), Vec::new());
        (0..ROUNDS * N).flat_map(|_| 0..N).any(|at| {
            possible.clear();
            self.actions(&state, &mut possible);
            let step = Self::fair_step(&state, at).filter(|step| possible.contains(step));
            if let Some(next) = step.and_then(|step| self.next_state(&state, step)) {
                state = next;
            }
            is_believed(state.callers[waiter])
        })
    }

    /// Messages arrive. A holder releases, and asks again at once. A waiter stays, and looks only when the lock is free.
    fn fair_step(state: &State<N>, at: usize) -> Option<Step> {
        match state.callers[at].stage {
            Stage::Waiting if state.key.is_some() => None,
            Stage::Idle | Stage::Waiting => Some(Step::Asks(at)),
            Stage::Asking => Some(Step::CarriesOut(at)),
            Stage::Granted | Stage::Called => Some(Step::Hears(at)),
            Stage::Held => Some(Step::Leaves(at)),
            Stage::Leaving => Some(Step::GivesUp(at)),
        }
    }
}

impl<const N: usize> Model for HandOver<N> {
    type State = State<N>;
    type Action = Step;

    fn init_states(&self) -> Vec<State<N>> {
        vec![State { key: None, queue: vec![], callers: [Caller::default(); N] }]
    }

    fn actions(&self, state: &State<N>, steps: &mut Vec<Step>) {
        if state.callers.iter().all(|caller| !caller.is_behind) {
            steps.push(Step::ServerTicks);
        }
        for (at, caller) in state.callers.iter().enumerate() {
            if caller.is_behind {
                steps.push(Step::Ticks(at));
            }
            if caller.stage == Stage::Called {
                steps.push(Step::AsksOutside(at));
            }
            match caller.stage {
                Stage::Idle => steps.push(Step::Asks(at)),
                Stage::Asking => steps.push(Step::CarriesOut(at)),
                Stage::Granted | Stage::Called => steps.extend([Step::Hears(at), Step::Leaves(at)]),
                // It looks again whenever it likes.
                Stage::Waiting => steps.extend([Step::Asks(at), Step::Leaves(at)]),
                Stage::Held => steps.push(Step::Leaves(at)),
                Stage::Leaving => steps.push(Step::GivesUp(at)),
            }
        }
    }

    fn next_state(&self, state: &State<N>, step: Step) -> Option<State<N>> {
        let mut next = state.clone();
        match step {
            Step::ServerTicks => {
                next.key = next.key.and_then(|(of, left)| (left > 1).then(|| (of, left - 1)));
                for caller in &mut next.callers {
                    caller.is_behind = !matches!(caller.stage, Stage::Idle | Stage::Leaving);
                    if caller.stage == Stage::Waiting {
                        caller.age -= 1;
                    }
                }
            }
            Step::Ticks(at) => {
                let caller = &mut next.callers[at];
                caller.is_behind = false;
                caller.believed = caller.believed.saturating_sub(1);
                if caller.stage != Stage::Held {
                    caller.age = (caller.age + 1).min(OLD);
                }
            }
            Step::Asks(at) => (next.callers[at].stage, next.callers[at].age) = (Stage::Asking, 0),
            Step::CarriesOut(at) => self.carry_out(&mut next, at),
            Step::Hears(at) => self.hear(&mut next.callers[at]),
            Step::AsksOutside(at) if self.0 == Variant::CountsFromAnyRequest => next.callers[at].age = 0,
            // That says nothing about the grant.
            Step::AsksOutside(_) => {}
            Step::Leaves(at) => next.callers[at] = Caller { stage: Stage::Leaving, ..Caller::default() },
            Step::GivesUp(at) => self.give_up(&mut next, at),
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let always = vec![
            Property::always("exclusion", |_, state: &State<N>| {
                state.callers.iter().filter(|caller| is_believed(**caller)).count() <= 1
            }),
            Property::always("no grant lost", |_, state: &State<N>| {
                let carries = |caller: usize| state.key.is_some_and(|(of, _)| of == caller);
                (0..N).all(|caller| !is_believed(state.callers[caller]) || carries(caller))
            }),
            Property::always("no orphan", |_, state: &State<N>| {
                state.key.is_none_or(|(of, _)| state.callers[of].stage != Stage::Idle)
            }),
            // Each of the others goes before it once at most.
            Property::always("bounded overtaking", |_, state: &State<N>| {
                state.callers.iter().all(|caller| usize::from(caller.overtaken) < N)
            }),
            Property::always("progress", |model: &Self, state: &State<N>| {
                let waits = |at: &usize| {
                    !matches!(state.callers[*at].stage, Stage::Idle | Stage::Held | Stage::Leaving)
                };
                (0..N).filter(waits).all(|at| model.is_served(state, at))
            }),
        ];
        Self::and_each_holds(N, always)
    }
}

impl<const N: usize> Callers for HandOver<N> {
    fn is_holder(state: &State<N>, caller: usize) -> bool {
        is_believed(state.callers[caller])
    }
}

fn is_believed(caller: Caller) -> bool {
    caller.stage == Stage::Held && caller.believed > 0
}

/// Promise 10, promise 1, promise 3: the lock goes round, and a grant that is heard of late lets no second holder in.
#[test]
fn the_lock_goes_round_among_processes() {
    holds("turns, two processes", HandOver::<2>(Variant::AsImplemented));
    if is_long() {
        holds("turns, three processes", HandOver::<3>(Variant::AsImplemented));
    }
}

/// No promise: the search finds what is wrong.
#[test]
fn each_broken_variant_is_found() {
    for (variant, property) in [
        (Variant::CountsFromMessage, "exclusion"),
        (Variant::CountsFromMessage, "no grant lost"),
        (Variant::CountsFromAnyRequest, "exclusion"),
        (Variant::LeavesItsPlace, "no orphan"),
        (Variant::OutOfTurn, "bounded overtaking"),
        (Variant::NeverGrants, "progress"),
        (Variant::WaitsForRelease, "progress"),
    ] {
        breaks(&format!("{variant:?}"), HandOver::<2>(variant), property);
    }
}
