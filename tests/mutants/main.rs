//! Runs the tests against all mutants of the two crates.
//!
//! A mutant is a small change of the code. One that no test notices shows that a test is missing. `cargo mutants` builds and
//! tests each by itself, which takes days here. This program takes its list, and builds once:
//!
//! ```text
//! list      the mutants, from cargo-mutants
//! weave     all of them in one source, each behind a switch
//! compile   a copy of the repository with that source, less the mutants that do not compile
//! test      one run of one test; the mutants that it comes past
//! hunt      for each mutant, those tests until one fails
//! report    the score, and the survivors
//! journal   what is known, so that the next run goes on from there
//! ```
//!
//! It runs on Linux. What is known is kept by the names of mutants and tests, also when their code changes. To begin again,
//! remove `target/mutants/known`.

mod compile;
mod hunt;
mod journal;
mod list;
mod report;
mod test;
mod weave;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;

use crate::journal::Journal;

/// Runs the tests against the mutants of both crates. Fails if one survives without a reason in tests/mutants/survivors.
#[derive(Parser)]
struct Arguments {
    /// Only the mutants with one of these texts in their name, which begins with their file
    only: Vec<String>,
    /// Only the tests with this text in their name, also where they have passed before: for tests that were changed
    #[arg(long)]
    test: Vec<String>,
    /// First run each caught mutant again with the test that caught it: for code that was changed
    #[arg(long, conflicts_with = "test")]
    confirm: bool,
    /// Try no more mutants after so long; the next run goes on
    #[arg(long, default_value_t = 600)]
    minutes: u64,
    /// Use the programs of the last run, and the code as it was then
    #[arg(long)]
    no_build: bool,
}

fn main() -> Result<ExitCode> {
    let arguments = Arguments::parse();
    let journal = Journal::open()?;
    let mut built = if arguments.no_build { compile::last()? } else { compile::all(&journal)? };
    let reasons = report::Reasons::read()?;
    let outdated = reasons.outdated(&built.mutants);
    built.mutants.retain(|mutant| is_chosen(&mutant.name, &arguments.only));

    if arguments.minutes > 0 {
        let are_changed = !arguments.test.is_empty();
        let tests = test::survey(&built.programs, |name| is_chosen(name, &arguments.test), are_changed)?;
        let hunt = hunt::Hunt { mutants: &built.mutants, tests: &tests, journal: &journal, are_changed };
        if arguments.confirm {
            hunt.confirm()?;
        }
        let end = Instant::now() + Duration::from_secs(60 * arguments.minutes);
        hunt.run(|mutant| are_changed || reasons.kind_of(mutant).is_none(), end)?;
    }

    let unexplained = report::print(&built.mutants, &journal.read()?, &reasons);
    for name in &outdated {
        println!("There is a reason, but no such mutant: {name}");
    }
    Ok(if unexplained == 0 && outdated.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn is_chosen(name: &str, texts: &[String]) -> bool {
    texts.is_empty() || texts.iter().any(|text| name.contains(text))
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// A file or folder among those that this program writes.
fn output(name: &str) -> PathBuf {
    repository().join("target/mutants").join(name)
}
