//! Runs the tables against the mutants from `mutate.py`, and compares the survivors with
//! `survivors.txt`.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use crate::runner::Runner;
use crate::shipped;
use crate::tables::{self, FRAGMENTS, SOURCES, Table};

#[derive(Debug, PartialEq)]
enum Verdict {
    Unparsable,
    Caught,
    Survived,
}

/// Returns the name and the source of each mutant of a file.
fn generate(file: &str, source: &str) -> Vec<(String, String)> {
    let mut python = Command::new("python3");
    python.args(["mutate.py", file].map(tables::path));
    let output = python.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "mutate.py failed on {file}");
    let edits: Vec<(String, usize, usize, String)> =
        serde_json::from_slice(&output.stdout).unwrap();
    assert!(!edits.is_empty(), "{file} has no mutants");
    let edits = edits.into_iter();
    edits
        .map(|(name, start, end, new)| (name, [&source[..start], &new, &source[end..]].concat()))
        .collect()
}

/// Makes an endless loop fail after a fixed number of iterations, so that no verdict depends on
/// time.
fn with_bounded_loops(script: &str) -> String {
    script.replace(" do\n", " do count_iteration();\n")
}

/// Runs a table against a mutant of its script, up to the first failing case.
fn judge(runner: &mut Runner, table: &mut Table, mutant: &str) -> Verdict {
    runner.unload_all();
    let Ok(mutant) = runner.load(&with_bounded_loops(mutant)) else {
        return Verdict::Unparsable;
    };
    let mut cases = table.cases.iter();
    let Some(at) = cases.position(|case| runner.check(&mutant, case).is_err()) else {
        return Verdict::Survived;
    };
    let case = &table.cases[at];
    let original = runner.load(&with_bounded_loops(table.script)).unwrap();
    if let Err(difference) = runner.check(&original, case) {
        panic!(
            "a case fails without a mutation: {}: {difference}",
            case.name
        );
    }
    let fails_again = runner.check(&mutant, case).is_err();
    assert!(fails_again, "a case is flaky: {}", case.name);
    // The next mutant changes nearby code, so the same case is likely to catch it.
    table.cases[..=at].rotate_right(1);
    Verdict::Caught
}

/// Returns the mutants in `survivors.txt`. Each paragraph has a reason, followed by names.
fn excused(list: &str) -> BTreeSet<String> {
    let mut excused = BTreeSet::new();
    for paragraph in list.split("\n\n") {
        assert!(paragraph.starts_with("# "), "no reason for: {paragraph}");
        for name in paragraph.lines().filter(|line| !line.starts_with('#')) {
            assert!(excused.insert(name.to_owned()), "listed twice: {name}");
        }
    }
    excused
}

#[tokio::test]
#[ignore = "run by .ci/long script_mutants"]
async fn every_mutant_is_caught_or_excused() {
    let mut runner = Runner::start().await;
    let mut tables = tables::all();
    let mut stale = excused(&tables::read("survivors.txt"));
    let (mut made, mut unparsable, mut caught, mut excused, mut missed) = (0, 0, 0, 0, 0);
    for name in tables::names_in(SOURCES, ".lua") {
        let file = format!("{SOURCES}/{name}.lua");
        let source = tables::read(&file);
        let code = shipped::minify(&source);
        // Each table that covers the file, and its script in the form that contains `code`.
        let mut covering: Vec<_> = tables
            .iter_mut()
            .filter(|table| table.name.starts_with(&name) || FRAGMENTS.contains(&&*name))
            .map(|table| (shipped::minify(table.script), table))
            .filter(|(script, _)| script.contains(&code))
            .collect();
        assert!(!covering.is_empty(), "no table covers {name}.lua");
        for (mutant, mutated) in generate(&file, &source) {
            let mutated = shipped::minify(&mutated);
            let verdict = covering
                .iter_mut()
                .map(|(script, table)| judge(&mut runner, table, &script.replace(&code, &mutated)))
                .find(|verdict| *verdict != Verdict::Survived);
            made += 1;
            match verdict {
                Some(Verdict::Unparsable) => unparsable += 1,
                Some(Verdict::Caught) => caught += 1,
                _ if stale.remove(&mutant) => excused += 1,
                _ => {
                    missed += 1;
                    println!("MISSED {mutant}");
                }
            }
        }
    }
    for mutant in &stale {
        println!("STALE {mutant}");
    }
    println!(
        "{made} made: {unparsable} unparsable, {caught} caught, {excused} excused, {missed} missed"
    );
    assert!(
        missed == 0 && stale.is_empty(),
        "add a case for each MISSED mutant, and remove each STALE one from survivors.txt"
    );
}

#[tokio::test]
async fn only_a_failing_case_counts_as_a_catch() {
    let mut runner = Runner::start().await;
    let mut table = Table::read("release", &shipped::RELEASE);
    for (prefix, verdict) in [
        ("local unused", Verdict::Survived),
        ("if", Verdict::Unparsable),
        ("redis.call('DEL', KEYS[1])", Verdict::Caught),
        ("while true do\nend", Verdict::Caught),
    ] {
        let mutant = format!("{prefix}\n{}", table.script);
        assert_eq!(judge(&mut runner, &mut table, &mutant), verdict, "{prefix}");
    }
}

#[tokio::test]
#[should_panic = "a case fails without a mutation"]
async fn wrong_case_does_not_count_as_a_catch() {
    let mut table = Table::read("release", &shipped::RELEASE);
    table.cases[0].reply.clear();
    judge(&mut Runner::start().await, &mut table, "return 0");
}
