//! What is known of each mutant: a file to which lines are added, so that a run can be stopped at any time.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::Write as _;

use anyhow::{Result, bail};

use crate::list::Id;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Outcome {
    /// It does not compile.
    Unviable,
    /// It is in a constant, where nothing can be switched at run time.
    Constant,
    /// The test has not shown that it notices the mutant.
    Passed,
    Failed,
    /// The test took many times as long as without the mutant, and was stopped.
    Endless,
}

#[derive(Default)]
pub(crate) struct Known {
    /// The outcome that has settled it, and the name of the test.
    pub(crate) settled: HashMap<Id, (Outcome, String)>,
    /// The names of the tests that have not noticed it.
    pub(crate) passed: HashMap<Id, HashSet<String>>,
}

impl Known {
    pub(crate) fn outcome(&self, id: Id) -> Option<Outcome> {
        self.settled.get(&id).map(|(outcome, _)| *outcome)
    }
}

pub(crate) struct Journal {
    path: std::path::PathBuf,
    file: File,
}

impl Journal {
    pub(crate) fn open() -> Result<Self> {
        fs::create_dir_all(crate::output("known"))?;
        let path = crate::output("known/journal");
        Ok(Self { file: File::options().create(true).append(true).open(&path)?, path })
    }

    pub(crate) fn add(&self, id: Id, outcome: Outcome, test: &str) -> Result<()> {
        Ok((&self.file).write_all(format!("{id} {outcome:?} {test}\n").as_bytes())?)
    }

    pub(crate) fn read(&self) -> Result<Known> {
        let mut known = Known::default();
        for line in fs::read_to_string(&self.path)?.lines() {
            let [id, outcome, test] = line.split(' ').collect::<Vec<_>>()[..] else {
                bail!("journal: {line}")
            };
            let outcome = match outcome {
                "Passed" => {
                    known.passed.entry(id.parse()?).or_default().insert(test.to_owned());
                    if known.settled.get(&id.parse()?).is_some_and(|(_, by)| by == test) {
                        known.settled.remove(&id.parse()?);
                    }
                    continue;
                }
                "Unviable" => Outcome::Unviable,
                "Constant" => Outcome::Constant,
                "Failed" => Outcome::Failed,
                "Endless" => Outcome::Endless,
                _ => bail!("journal: {line}"),
            };
            known.settled.insert(id.parse()?, (outcome, test.to_owned()));
        }
        Ok(known)
    }
}
