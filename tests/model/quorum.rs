//! Locks on a majority of unrelated servers: votes that are won, lost and repeated, and what is given back.
//!
//! **Modelled:** an acquisition with any number of votes and one token; for each server one request after the other, which may
//! take any time; a vote that is lost while some servers have not answered; giving back; a server that forgets its keys, and
//! stays away for a ttl.
//!
//! **Left out:** drift, and requests whose connection ends, which `single.rs` has; renewal, and the repair of a server that has
//! forgotten a lock; watching.
//!
//! **Bounds:** three servers, two callers with any number of acquisitions. Time has no bound.

use stateright::{Model, Property};

use crate::{Ticks, breaks, holds};

const TTL: Ticks = 2;
const SERVERS: usize = 3;
const CALLERS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    AsImplemented,
    /// One grant of three is enough.
    Minority,
    /// A vote does not wait until what was granted in the last one has been given back.
    WithoutTurns,
    /// A server that has forgotten its keys answers at once.
    ComesBackAtOnce,
    /// What is granted after the vote is not given back.
    KeepsLateGrants,
}

struct Quorum(Variant);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct State {
    /// Whose token each server has, and for how long.
    keys: [Option<(usize, Ticks)>; SERVERS],
    /// For how long each server stays away.
    away: [Ticks; SERVERS],
    has_forgotten: bool,
    callers: [Caller; CALLERS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Caller {
    stage: Stage,
    believed: Ticks,
    parts: [Part; SERVERS],
    /// An undo that a later vote has not waited for.
    overtaken: [bool; SERVERS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Stage {
    #[default]
    Idle,
    Voting,
    Held,
    /// Everything is given back.
    Leaving,
}

/// What a caller has on one server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Part {
    #[default]
    Absent,
    /// A request is on its way. In a later vote, or after the last one, what it is granted does not count.
    Asked {
        counts: bool,
    },
    Held,
    GivingBack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Ticks,
    Forgets(usize),
    Votes(usize),
    CarriesOut(usize, usize),
    Wins(usize),
    LosesVote(usize),
    Undoes(usize, usize),
    UndoesLate(usize, usize),
    Leaves(usize),
}

impl Quorum {
    fn majority(&self) -> usize {
        if self.0 == Variant::Minority { 1 } else { SERVERS / 2 + 1 }
    }

    fn vote(&self, caller: &mut Caller) {
        (caller.stage, caller.believed) = (Stage::Voting, TTL);
        for (part, overtaken) in caller.parts.iter_mut().zip(&mut caller.overtaken) {
            if self.0 == Variant::WithoutTurns && *part == Part::GivingBack {
                (*part, *overtaken) = (Part::Absent, true);
            }
            if *part == Part::Absent {
                *part = Part::Asked { counts: true };
            }
        }
    }
}

impl Caller {
    /// Gives back what it has, also what is still on its way.
    fn give_back(&mut self) {
        self.believed = 0;
        for part in &mut self.parts {
            match part {
                Part::Asked { counts } => *counts = false,
                Part::Held => *part = Part::GivingBack,
                Part::Absent | Part::GivingBack => {}
            }
        }
    }
}

impl State {
    fn delete(&mut self, server: usize, caller: usize) {
        if self.keys[server].is_some_and(|(of, _)| of == caller) {
            self.keys[server] = None;
        }
    }

    /// The same for all states that differ only in the order of the servers and of the callers.
    fn representative(&self) -> Self {
        let mut swapped = *self;
        swapped.callers.reverse();
        for (of, _) in swapped.keys.iter_mut().flatten() {
            *of = CALLERS - 1 - *of;
        }
        self.with_servers_in_order().min(swapped.with_servers_in_order())
    }

    fn with_servers_in_order(&self) -> Self {
        let of_server = |server: usize| {
            let parts = self.callers.map(|caller| (caller.parts[server], caller.overtaken[server]));
            (self.keys[server], self.away[server], parts)
        };
        let (mut order, mut ordered) = ([0, 1, 2], *self);
        order.sort_unstable_by_key(|server| of_server(*server));
        for (to, server) in order.into_iter().enumerate() {
            (ordered.keys[to], ordered.away[to]) = (self.keys[server], self.away[server]);
            for (caller, from) in ordered.callers.iter_mut().zip(&self.callers) {
                (caller.parts[to], caller.overtaken[to]) = (from.parts[server], from.overtaken[server]);
            }
        }
        ordered
    }
}

impl Model for Quorum {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        // The broken variants fail without it, and are found sooner.
        if self.0 == Variant::AsImplemented {
            steps.push(Step::Ticks);
        }
        if !state.has_forgotten && matches!(self.0, Variant::AsImplemented | Variant::ComesBackAtOnce) {
            steps.extend((0..SERVERS).map(Step::Forgets));
        }
        for (at, caller) in state.callers.iter().enumerate() {
            match caller.stage {
                Stage::Idle => steps.push(Step::Votes(at)),
                Stage::Voting => steps.extend([Step::Wins(at), Step::LosesVote(at), Step::Leaves(at)]),
                Stage::Held => steps.push(Step::Leaves(at)),
                Stage::Leaving => {}
            }
            for server in (0..SERVERS).filter(|server| state.away[*server] == 0) {
                match caller.parts[server] {
                    Part::Asked { .. } => steps.push(Step::CarriesOut(at, server)),
                    Part::GivingBack => steps.push(Step::Undoes(at, server)),
                    Part::Absent | Part::Held => {}
                }
                if caller.overtaken[server] {
                    steps.push(Step::UndoesLate(at, server));
                }
            }
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = *state;
        match step {
            Step::Ticks => ticks(&mut next),
            Step::Forgets(server) => {
                (next.keys[server], next.has_forgotten) = (None, true);
                next.away[server] = if self.0 == Variant::ComesBackAtOnce { 0 } else { TTL };
            }
            Step::Votes(at) => self.vote(&mut next.callers[at]),
            Step::CarriesOut(at, server) => {
                let Part::Asked { counts } = state.callers[at].parts[server] else { return None };
                let is_granted = state.keys[server].is_none_or(|(of, _)| of == at);
                if is_granted {
                    next.keys[server] = Some((at, TTL));
                }
                next.callers[at].parts[server] = match (is_granted, counts) {
                    (false, _) => Part::Absent,
                    (true, true) => Part::Held,
                    (true, false) if self.0 == Variant::KeepsLateGrants => Part::Absent,
                    (true, false) => Part::GivingBack,
                };
            }
            Step::Wins(at) => {
                let caller = &mut next.callers[at];
                let grants = caller.parts.iter().filter(|part| **part == Part::Held).count();
                if grants < self.majority() || caller.believed == 0 {
                    return None;
                }
                caller.stage = Stage::Held;
            }
            Step::LosesVote(at) => {
                let caller = &mut next.callers[at];
                caller.give_back();
                self.vote(caller);
            }
            Step::Undoes(at, server) => {
                next.delete(server, at);
                next.callers[at].parts[server] = Part::Absent;
            }
            Step::UndoesLate(at, server) => {
                next.delete(server, at);
                next.callers[at].overtaken[server] = false;
            }
            Step::Leaves(at) => {
                next.callers[at].give_back();
                next.callers[at].stage = Stage::Leaving;
            }
        }
        for caller in &mut next.callers {
            let has_nothing = caller.parts == [Part::Absent; SERVERS] && caller.overtaken == [false; SERVERS];
            if caller.stage == Stage::Leaving && has_nothing {
                *caller = Caller::default();
            }
        }
        if self.0 == Variant::AsImplemented {
            // A twelfth of the states. If a property were broken, the steps to it would name others after each of them.
            next = next.representative();
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("exclusion", |_, state: &State| {
                let inside = |caller: &&Caller| caller.stage == Stage::Held && caller.believed > 0;
                state.callers.iter().filter(inside).count() <= 1
            }),
            Property::always("no orphan", |_, state: &State| {
                let has_holder = |(of, _): (usize, Ticks)| state.callers[of].stage != Stage::Idle;
                state.keys.iter().flatten().copied().all(has_holder)
            }),
            // A state stands for both orders of the callers, so this says it of each.
            Property::sometimes("a caller holds", |_, state: &State| {
                state.callers.iter().any(|caller| caller.stage == Stage::Held && caller.believed > 0)
            }),
        ]
    }
}

fn ticks(state: &mut State) {
    state.away = state.away.map(|left| left.saturating_sub(1));
    for key in &mut state.keys {
        *key = key.and_then(|(of, left)| (left > 1).then(|| (of, left - 1)));
    }
    for caller in &mut state.callers {
        caller.believed = caller.believed.saturating_sub(1);
    }
}

/// Promise 1, promise 3, S10: a majority lets one holder in, and nothing is left on any server.
#[test]
fn a_majority_has_one_holder_and_leaves_no_key() {
    holds("quorum of three", Quorum(Variant::AsImplemented));
}

/// No promise: the search finds what is wrong.
#[test]
fn each_broken_variant_is_found() {
    for (variant, property) in [
        (Variant::Minority, "exclusion"),
        (Variant::WithoutTurns, "exclusion"),
        (Variant::ComesBackAtOnce, "exclusion"),
        (Variant::KeepsLateGrants, "no orphan"),
    ] {
        breaks(&format!("{variant:?}"), Quorum(variant), property);
    }
}
