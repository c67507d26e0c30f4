//! Overdue multi-key calls among single-key callers, by the rules of `queue_overdue.lua`.
//!
//! **Modelled:** entries and reservations for three keys; single-key callers that take a free key or
//! queue; releases that serve the queue or not; reservations that expire; any holder becoming slow
//! at any time; calls that give up their places, as behind a long holder.
//!
//! **Assumed:** for progress only, that from some point on the calls keep sending requests, holders
//! release through the queue and none is slow. Every key then always has a single-key waiter, and no
//! reservation expires, so neither luck nor a timeout can resolve a conflict.
//!
//! **Left out:** time, lost messages and the single-key protocol, which `queue.rs` and `handoff.rs`
//! cover.
//!
//! **Bounds:** two or three overdue calls with one grant each; one single-key waiter for each key.

use stateright::{Model, Property};

use crate::{Callers, breaks, holds};

const KEYS: usize = 3;
/// The number of requests by each call within which one of them must be granted.
const ROUNDS: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    AsImplemented,
    /// A call keeps its places beside a rival.
    IgnoresRivals,
    /// A call gives up its reservations beside a rival, but still queues for one key.
    QueuesBesideRivals,
    /// A call never waits for more than one key.
    NeverGathers,
    /// A call keeps its reservations while a holder is slow.
    IgnoresSlowHolders,
    /// A call treats the reservations of other calls as free.
    ClaimsAnyReservation,
}

#[derive(Clone, Copy)]
struct Overdue {
    variant: Variant,
    /// The keys of each call, in order.
    calls: &'static [&'static [usize]],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Waiter {
    Single,
    Call(usize),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Value {
    #[default]
    Free,
    /// A single-key caller holds the key, or has its reservation.
    Single,
    Reserved(usize),
    Held(usize),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Key {
    value: Value,
    queue: Vec<Waiter>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    keys: [Key; KEYS],
    is_granted: [bool; 3],
    /// Set if a grant has replaced another caller's value.
    has_stolen: bool,
    /// Set if a request has left its call a reservation although a holder was slow.
    has_idled: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Request {
        call: usize,
        slow: Option<usize>,
    },
    Leave {
        call: usize,
    },
    SingleArrives {
        key: usize,
    },
    /// The holder releases the key, or its reservation expires.
    Free {
        key: usize,
        serves: bool,
    },
}

impl Key {
    fn advance(&mut self) {
        if self.value == Value::Free && !self.queue.is_empty() {
            self.value = match self.queue.remove(0) {
                Waiter::Single => Value::Single,
                Waiter::Call(call) => Value::Reserved(call),
            };
        }
    }

    fn has_entry(&self, call: usize) -> bool {
        self.queue.contains(&Waiter::Call(call))
    }

    fn has_place(&self, call: usize) -> bool {
        self.has_entry(call) || self.value == Value::Reserved(call)
    }

    fn blocks(&self, call: usize) -> bool {
        ![Value::Free, Value::Reserved(call)].contains(&self.value)
    }

    fn leave(&mut self, call: usize) {
        if self.has_place(call) {
            self.queue.retain(|waiter| *waiter != Waiter::Call(call));
            if self.value == Value::Reserved(call) {
                self.value = Value::Free;
            }
            self.advance();
        }
    }

    fn join(&mut self, call: usize, position: usize) {
        if !self.has_place(call) {
            let position = position.min(self.queue.len());
            self.queue.insert(position, Waiter::Call(call));
            self.advance();
        }
    }

    fn single_arrives(&mut self) {
        if self.value == Value::Free {
            self.value = Value::Single;
        } else if !self.queue.contains(&Waiter::Single) {
            self.queue.push(Waiter::Single);
        }
    }
}

impl Overdue {
    fn waiting(&self, state: &State) -> Vec<usize> {
        let calls = 0..self.calls.len();
        calls.filter(|call| !state.is_granted[*call]).collect()
    }

    fn request(&self, state: &mut State, call: usize, slow: Option<usize>) {
        let is_claimed = |key: &Key| {
            self.variant == Variant::ClaimsAnyReservation && matches!(key.value, Value::Reserved(_))
        };
        let is_held = |key: &usize| state.keys[*key].blocks(call) && !is_claimed(&state.keys[*key]);
        if let Some(held) = self.calls[call].iter().copied().find(is_held) {
            return self.gather(state, call, held, slow);
        }
        for key in self.calls[call] {
            let key = &mut state.keys[*key];
            state.has_stolen |= key.blocks(call);
            key.value = Value::Held(call);
            key.leave(call);
        }
        state.is_granted[call] = true;
    }

    /// `held` is the first key that has refused the call.
    fn gather(&self, state: &mut State, call: usize, held: usize, slow: Option<usize>) {
        let keys = self.calls[call];
        for key in keys {
            if state.keys[*key].has_entry(call) {
                state.keys[*key].advance();
            }
        }
        let find = |state: &State, test: &dyn Fn(&Key) -> bool| {
            keys.iter().copied().find(|key| test(&state.keys[*key]))
        };
        let is_reserved = |key: &Key| key.value == Value::Reserved(call);
        let is_rivals = |key: &Key| (0..3).any(|other| other != call && key.has_place(other));
        let slow = slow.filter(|key| state.keys[*key].blocks(call));
        let slow_at = slow.filter(|_| self.variant != Variant::IgnoresSlowHolders);
        let has_reservation = find(state, &is_reserved).is_some();
        let has_rival = find(state, &is_rivals).is_some() && self.variant != Variant::IgnoresRivals;
        let places = keys.iter().filter(|key| state.keys[**key].has_place(call));
        let has_lost_key = places.count() > 1
            && find(state, &|key| key.blocks(call) && !key.has_place(call)).is_some();
        let may_stay = !has_rival || self.variant == Variant::QueuesBesideRivals;
        let wants_all = has_reservation
            && slow_at.is_none()
            && !has_rival
            && self.variant != Variant::NeverGathers;
        let blocker = (slow_at.filter(|_| has_reservation))
            .or(find(state, &|key| key.has_entry(call)))
            .or(slow_at)
            .unwrap_or(held);
        for &index in keys {
            let key = &mut state.keys[index];
            if wants_all {
                if key.blocks(call) || has_lost_key {
                    key.join(call, 0);
                }
            } else if may_stay && index == blocker {
                key.join(call, 1);
            } else {
                key.leave(call);
            }
        }
        state.has_idled |= slow.is_some() && find(state, &is_reserved).is_some();
    }

    /// Returns `true` if another call is granted while all keys are saturated. The calls send their
    /// requests in this order, after each release or only after all of them.
    fn progresses(&self, state: &State, order: &[usize], after_each_release: bool) -> bool {
        let mut next = state.clone();
        for key in (0..KEYS).cycle().take(KEYS * ROUNDS) {
            let lock = &mut next.keys[key];
            lock.single_arrives();
            if !matches!(lock.value, Value::Reserved(_)) {
                lock.value = Value::Free;
                lock.advance();
                lock.single_arrives();
            }
            if after_each_release || key == KEYS - 1 {
                for call in order {
                    self.request(&mut next, *call, None);
                }
                if next.is_granted != state.is_granted {
                    return true;
                }
            }
        }
        false
    }

    fn always_progresses(&self, state: &State) -> bool {
        let mut order = self.waiting(state);
        (0..order.len()).all(|_| {
            order.rotate_left(1);
            [false, true].map(|after_each| self.progresses(state, &order, after_each)) == [true; 2]
        })
    }

    /// Returns `true` if no two calls both have a place on a key that both need.
    fn has_no_rivals(&self, state: &State) -> bool {
        let has_shared_place = |call: usize, other: usize| {
            let mut keys = self.calls[other].iter();
            keys.any(|key| state.keys[*key].has_place(call))
        };
        (0..self.calls.len()).all(|one| {
            (0..one).all(|two| !has_shared_place(one, two) || !has_shared_place(two, one))
        })
    }
}

impl Model for Overdue {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        for call in self.waiting(state) {
            let slow = self.calls[call].iter().copied().map(Some).chain([None]);
            steps.extend(slow.map(|slow| Step::Request { call, slow }));
            steps.push(Step::Leave { call });
        }
        for key in 0..KEYS {
            steps.push(Step::SingleArrives { key });
            steps.extend([false, true].map(|serves| Step::Free { key, serves }));
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        match step {
            Step::Request { call, slow } => self.request(&mut next, call, slow),
            Step::Leave { call } => next.keys.iter_mut().for_each(|key| key.leave(call)),
            Step::SingleArrives { key } => next.keys[key].single_arrives(),
            Step::Free { key, serves } => {
                next.keys[key].value = Value::Free;
                if serves {
                    next.keys[key].advance();
                }
            }
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let properties = vec![
            Property::always("takes only its own", |_, state: &State| !state.has_stolen),
            Property::always("no idle keys", |_, state: &State| !state.has_idled),
            Property::always("one call for each key", Self::has_no_rivals),
            Property::always("a call is granted", Self::always_progresses),
        ];
        Self::and_each_holds(self.calls.len(), properties)
    }
}

impl Callers for Overdue {
    fn is_holder(state: &State, caller: usize) -> bool {
        state.is_granted[caller]
    }
}

const SAME_KEYS: &[&[usize]] = &[&[0, 1, 2], &[0, 1, 2]];
const ONE_COMMON_KEY: &[&[usize]] = &[&[0, 2], &[1, 2]];
const RING: &[&[usize]] = &[&[0, 1], &[1, 2], &[0, 2]];

/// Overdue calls neither deadlock nor keep giving way to each other (guarantee 10).
#[test]
fn one_overdue_call_always_progresses() {
    for calls in [SAME_KEYS, ONE_COMMON_KEY, RING] {
        let variant = Variant::AsImplemented;
        holds(
            &format!("overdue calls for {calls:?}"),
            Overdue { variant, calls },
        );
    }
}

/// Negative control: the checker finds a counterexample for each broken variant.
#[test]
fn checker_rejects_each_broken_protocol() {
    for (variant, property) in [
        (Variant::IgnoresRivals, "one call for each key"),
        // The calls deadlock.
        (Variant::IgnoresRivals, "a call is granted"),
        // Both give way forever.
        (Variant::QueuesBesideRivals, "a call is granted"),
        (Variant::NeverGathers, "a call is granted"),
        (Variant::IgnoresSlowHolders, "no idle keys"),
        (Variant::ClaimsAnyReservation, "takes only its own"),
    ] {
        let calls = SAME_KEYS;
        breaks(
            &format!("{variant:?}"),
            Overdue { variant, calls },
            property,
        );
    }
}
