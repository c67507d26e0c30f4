//! Model checking of the lock protocols. `stateright` explores every reachable state.
//!
//! Each model's module comment states what it models, what it leaves out, and its bounds. As a
//! negative control, each property has a broken variant of the protocol for which the checker must
//! find a counterexample. `MODEL=long` uses wider bounds and takes minutes. `--nocapture` prints
//! the state counts and the counterexamples.

mod failover;
mod fencing;
mod handoff;
mod overdue;
mod queue;
mod quorum;
mod single;

use std::fmt::Debug;
use std::hash::Hash;
use std::thread::available_parallelism;

use stateright::{Checker, CheckerBuilder, Expectation, HasDiscoveries, Model, Property};

/// Model time. A ttl is a few ticks, and clocks drift apart by one tick during a ttl.
type Ticks = u8;

/// Returns whether `MODEL=long` selects the wider bounds.
fn is_long() -> bool {
    std::env::var("MODEL").is_ok_and(|bounds| bounds == "long")
}

/// A model with numbered callers.
trait Callers: Model {
    /// Returns whether this caller has a valid lease.
    fn is_holder(state: &Self::State, caller: usize) -> bool;

    /// Adds, for each caller, the property that it holds the lock in some state. Without these
    /// properties, a model that never grants the lock would pass.
    fn and_each_holds(callers: usize, mut properties: Vec<Property<Self>>) -> Vec<Property<Self>> {
        let each = [
            Property::sometimes("caller 0 holds", |_, state| Self::is_holder(state, 0)),
            Property::sometimes("caller 1 holds", |_, state| Self::is_holder(state, 1)),
            Property::sometimes("caller 2 holds", |_, state| Self::is_holder(state, 2)),
            Property::sometimes("caller 3 holds", |_, state| Self::is_holder(state, 3)),
            Property::sometimes("caller 4 holds", |_, state| Self::is_holder(state, 4)),
        ];
        assert!(callers <= each.len());
        properties.extend(each.into_iter().take(callers));
        properties
    }
}

/// Explores all states. Asserts that each `always` property holds in all of them, and each
/// `sometimes` property in at least one.
fn holds<M>(what: &str, model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq + Send + Sync,
{
    let checked = search(model).spawn_bfs().join();
    println!(
        "{what}: {} states, up to {} steps",
        checked.unique_state_count(),
        checked.max_depth()
    );
    let (sometimes, always): (Vec<_>, Vec<_>) = checked
        .model()
        .properties()
        .into_iter()
        .partition(|property| property.expectation == Expectation::Sometimes);
    for property in always {
        if let Some(path) = checked.discovery(property.name) {
            panic!(
                "{what}: '{}' is broken by\n{}",
                property.name,
                steps(&path.into_actions())
            );
        }
    }
    assert!(
        !sometimes.is_empty(),
        "{what}: no property checks that the lock is ever granted"
    );
    for Property { name, .. } in sometimes {
        assert!(
            checked.discovery(name).is_some(),
            "{what}: no state in which '{name}'"
        );
    }
}

fn search<M>(model: M) -> CheckerBuilder<M>
where
    M: Model + Send + Sync + 'static,
    M::State: Hash + Send + Sync,
{
    let threads = available_parallelism().map_or(1, usize::from);
    model
        .checker()
        .threads(threads)
        .finish_when(HasDiscoveries::AnyFailures)
}

/// Asserts that the checker finds a counterexample to the named property in a broken variant.
fn breaks<M>(what: &str, model: M, name: &'static str)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq + Send + Sync,
{
    let found = HasDiscoveries::AnyOf([name].into());
    let checked = search(model).finish_when(found).spawn_bfs().join();
    let Some(path) = checked.discovery(name) else {
        panic!("{what}: found no counterexample to '{name}'")
    };
    println!(
        "{what}: '{name}' is broken by\n{}",
        steps(&path.into_actions())
    );
}

fn steps<A: Debug>(actions: &[A]) -> String {
    actions
        .iter()
        .map(|action| format!("    {action:?}"))
        .collect::<Vec<_>>()
        .join("\n")
}
