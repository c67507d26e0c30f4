//! The score of each crate, and the survivors that have no reason.

use std::collections::{BTreeMap, HashSet};
use std::fs;

use anyhow::{Context as _, Result, ensure};

use crate::compile::UNIT_TESTS;
use crate::journal::{Known, Outcome};
use crate::list::Mutant;

/// The word with which a reason begins, and its row in the table.
const KINDS: [(&str, &str); 3] = [
    ("Same:", "survive: the behaviour is the same"),
    ("Cost:", "survive: the results are the same, at another cost"),
    ("Elsewhere:", "survive: only another build or machine shows it"),
];

/// The files in `survivors`: paragraphs of names of mutants, with an indented reason below them.
pub(crate) struct Reasons(BTreeMap<String, &'static str>);

impl Reasons {
    pub(crate) fn read() -> Result<Self> {
        let mut kinds = BTreeMap::new();
        for file in fs::read_dir(crate::repository().join("tests/mutants/survivors"))? {
            for paragraph in fs::read_to_string(file?.path())?.trim().split_terminator("\n\n") {
                let (names, reason) = paragraph.split_once("\n    ").unwrap_or_default();
                let kind = KINDS.iter().find(|(word, _)| reason.starts_with(word));
                let (_, kind) = kind.with_context(|| format!("no reason of a known kind:\n{paragraph}"))?;
                for name in names.trim().lines() {
                    ensure!(kinds.insert(name.to_owned(), *kind).is_none(), "two reasons for {name}");
                }
            }
        }
        Ok(Self(kinds))
    }

    pub(crate) fn kind_of(&self, mutant: &Mutant) -> Option<&'static str> {
        self.0.get(&mutant.name).copied()
    }

    /// The names that no mutant has.
    pub(crate) fn outdated(&self, mutants: &[Mutant]) -> Vec<&String> {
        self.0.keys().filter(|name| !mutants.iter().any(|mutant| mutant.name == **name)).collect()
    }
}

/// Returns how many survive without a reason.
pub(crate) fn print(mutants: &[Mutant], known: &Known, reasons: &Reasons) -> usize {
    let mut rows = BTreeMap::<_, [u32; 2]>::new();
    let mut unexplained = 0;
    for mutant in mutants {
        let is_unit = |test: &str| test.split_once("::").is_some_and(|(of, _)| UNIT_TESTS.contains(&of));
        let row = match (known.settled.get(&mutant.id), reasons.kind_of(mutant)) {
            (Some((Outcome::Unviable, _)), _) => "do not compile",
            (Some((Outcome::Failed, test)), _) if is_unit(test) => "caught: a unit test fails",
            (Some((Outcome::Failed, _)), _) => "caught: another test fails",
            (Some((Outcome::Endless, _)), _) => "caught: a test does not end",
            (_, Some(kind)) => kind,
            (settled, None) => {
                let passed = known.passed.get(&mutant.id).map_or(0, HashSet::len);
                let how = settled.map_or(format!("{passed} tests have passed"), |_| "in a constant".into());
                println!(
                    "{}\n    at {}:{}; {how}",
                    mutant.name,
                    mutant.span[0].line,
                    mutant.span[0].column + 1
                );
                unexplained += 1;
                "survive: without a reason"
            }
        };
        rows.entry(row).or_default()[usize::from(mutant.file.starts_with("lock-runtime"))] += 1;
    }
    println!("\n| mutants | `lock-macros` | `lock-runtime` |\n|---|---|---|");
    for (row, [macros, runtime]) in &rows {
        println!("| {row} | {macros} | {runtime} |");
    }
    let [macros, runtime] = [0, 1].map(|column| {
        let sum =
            |word| rows.iter().filter(|row| row.0.starts_with(word)).map(|row| row.1[column]).sum::<u32>();
        100.0 * f64::from(sum("caught")) / f64::from((sum("caught") + sum("survive")).max(1))
    });
    println!("| **caught, of all that compile** | {macros:.1} % | {runtime:.1} % |");
    unexplained
}
