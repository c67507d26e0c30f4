//! For each mutant, the tests that come past it, until one fails.
//!
//! Only the order is clever. The mutant that has cost least so far is next, with the test that is most likely to fail for what
//! it costs. So a run that is stopped early has caught most of what can be caught.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Instant;

use anyhow::Result;

use crate::journal::{Journal, Outcome};
use crate::list::Mutant;
use crate::test::{Test, side_by_side};

pub(crate) struct Hunt<'a> {
    pub(crate) mutants: &'a [Mutant],
    pub(crate) tests: &'a [Test<'a>],
    pub(crate) journal: &'a Journal,
    /// It does not count that the tests have passed before.
    pub(crate) are_changed: bool,
}

/// A mutant that is not caught yet. Tests are known by their index.
struct Open<'a> {
    mutant: &'a Mutant,
    untried: Vec<usize>,
    /// How many tests of each module have passed.
    passed: HashMap<&'a str, f64>,
    spent: f64,
}

/// How much each test has to do with a file, and with a function in it.
struct Nearness<'a> {
    tests: usize,
    to: HashMap<(&'a str, Option<&'a str>), Vec<f64>>,
}

impl<'a> Nearness<'a> {
    fn add(&mut self, mutant: &'a Mutant, tests: &[usize], weight: f64) {
        for function in [None, Some(mutant.function.as_str())] {
            let of = self.to.entry((&mutant.file, function)).or_insert_with(|| vec![0.0; self.tests]);
            for test in tests {
                of[*test] += weight;
            }
        }
    }

    fn chances(&self, mutant: &'a Mutant) -> impl Fn(usize) -> f64 {
        let [file, function] =
            [None, Some(mutant.function.as_str())].map(|of| &self.to[&(&*mutant.file, of)]);
        |test| 0.02 + file[test].min(2.0) + 5.0 * function[test].min(2.0)
    }
}

impl<'a> Hunt<'a> {
    /// A mutant is open again if the test that caught it passes now, or is not there any more.
    pub(crate) fn confirm(&self) -> Result<()> {
        let (known, left) = (self.journal.read()?, Mutex::new(self.mutants.iter()));
        side_by_side(|| {
            let Some(mutant) = left.lock().unwrap().next() else { return Ok(false) };
            if let Some((Outcome::Failed | Outcome::Endless, name)) = known.settled.get(&mutant.id) {
                let test = self.tests.iter().find(|test| test.name == *name);
                let outcome = test.map_or(Ok(Outcome::Passed), |test| test.against(mutant.id))?;
                self.journal.add(mutant.id, outcome, name)?;
            }
            Ok(true)
        })
    }

    pub(crate) fn run(&self, is_wanted: impl Fn(&Mutant) -> bool, end: Instant) -> Result<()> {
        let state = Mutex::new(self.begin(is_wanted)?);
        side_by_side(|| {
            let next = {
                let (open, nearness) = &mut *state.lock().unwrap();
                self.next(open, nearness)
            };
            let Some((mut one, test)) = next else { return Ok(false) };
            let outcome = self.tests[test].against(one.mutant.id)?;
            self.journal.add(one.mutant.id, outcome, &self.tests[test].name)?;
            let (open, nearness) = &mut *state.lock().unwrap();
            if outcome != Outcome::Passed {
                // What most tests would have caught says little of this one.
                nearness.add(one.mutant, &[test], one.spent.clamp(0.05, 1.0));
            } else if !one.untried.is_empty() {
                one.count(&self.tests[test]);
                open.push(one);
            }
            Ok(Instant::now() < end)
        })
    }

    fn begin(&self, is_wanted: impl Fn(&Mutant) -> bool) -> Result<(Vec<Open<'a>>, Nearness<'a>)> {
        let known = self.journal.read()?;
        let (mut open, mut nearness) = (Vec::new(), Nearness { tests: self.tests.len(), to: HashMap::new() });
        for mutant in self.mutants {
            let reaching: Vec<_> =
                (0..self.tests.len()).filter(|test| self.tests[*test].reaches.contains(&mutant.id)).collect();
            // A test that comes where few others do is about that code.
            nearness.add(mutant, &reaching, 1.0 / f64::from(u32::try_from(reaching.len())?));
            if known.outcome(mutant.id).is_some() || !is_wanted(mutant) {
                continue;
            }
            let passed = known.passed.get(&mutant.id).filter(|_| !self.are_changed);
            let mut one = Open { mutant, untried: Vec::new(), passed: HashMap::new(), spent: 0.0 };
            for test in reaching {
                if passed.is_some_and(|passed| passed.contains(&self.tests[test].name)) {
                    one.count(&self.tests[test]);
                } else {
                    one.untried.push(test);
                }
            }
            open.extend((!one.untried.is_empty()).then_some(one));
        }
        Ok((open, nearness))
    }

    fn next(&self, open: &mut Vec<Open<'a>>, nearness: &Nearness<'a>) -> Option<(Open<'a>, usize)> {
        let mut one = open.swap_remove(least(open.iter().map(|one| one.spent))?);
        let chance = nearness.chances(one.mutant);
        let best = least(one.untried.iter().map(|index| {
            let test = &self.tests[*index];
            cost(test) * (3.0 + one.passed.get(module(test)).unwrap_or(&0.0)) / chance(*index)
        }))?;
        let test = one.untried.swap_remove(best);
        Some((one, test))
    }
}

impl<'a> Open<'a> {
    fn count(&mut self, passed: &'a Test<'a>) {
        self.spent += cost(passed);
        *self.passed.entry(module(passed)).or_default() += 1.0;
    }
}

fn cost(test: &Test<'_>) -> f64 {
    0.015 + test.takes.processor + test.takes.wall / 40.0
}

fn module<'a>(test: &'a Test<'_>) -> &'a str {
    test.name.rsplit_once("::").map_or("", |(module, _)| module)
}

/// The index of the least.
fn least(values: impl Iterator<Item = f64>) -> Option<usize> {
    values.enumerate().min_by(|(_, a), (_, b)| a.total_cmp(b)).map(|(index, _)| index)
}
