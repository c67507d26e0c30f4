//! Builds the tests in a copy of the repository that has all mutants in it, less those that the compiler refuses.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use tempfile::TempPath;

use crate::journal::{Journal, Outcome};
use crate::list::{self, Id, Mutant};
use crate::weave::{Woven, weave};
use crate::{output, repository};

/// The crates that have code with mutants.
const ROOTS: [&str; 4] = [
    "lock-macros/src/lib.rs",
    "lock-runtime/src/lib.rs",
    "lock-runtime/src/bin/redis-lock/main.rs",
    "tests/fuzz/lib.rs",
];

pub(crate) const UNIT_TESTS: [&str; 2] = ["lock_macros", "lock_runtime"];
const OTHER_TESTS: [&str; 3] = ["attribute", "lock", "integration"];

pub(crate) struct Built {
    pub(crate) mutants: Vec<Mutant>,
    pub(crate) programs: Vec<Program>,
}

pub(crate) struct Program {
    pub(crate) name: String,
    /// A link of this run's own: another run may build the program again meanwhile.
    pub(crate) path: TempPath,
    pub(crate) package: PathBuf,
}

pub(crate) fn all(journal: &Journal) -> Result<Built> {
    let one_at_a_time = File::create(output("building"))?;
    one_at_a_time.lock()?;
    let files = files()?;
    let listed = list::ask()?;
    let mutants = list::parse(&listed)?;
    loop {
        let woven = copy(&files, &mutants, journal)?;
        let built = Command::new("cargo")
            .args(["test", "--no-run", "--workspace", "--all-features", "--message-format=json", "--lib"])
            .args(OTHER_TESTS.iter().flat_map(|name| ["--test", name]))
            .env("CARGO_TARGET_DIR", output("build"))
            .env("CARGO_PROFILE_DEV_DEBUG", "false")
            .current_dir(output("copy"))
            .output()?;
        let said: Vec<Value> =
            serde_json::Deserializer::from_slice(&built.stdout).into_iter().collect::<Result<_, _>>()?;
        if built.status.success() {
            let programs: Vec<_> = said.iter().filter(|said| said["profile"]["test"] == true).collect();
            fs::write(output("programs.json"), serde_json::to_vec(&programs)?)?;
            fs::write(output("mutants.json"), listed)?;
            return last();
        }
        let errors = said.iter().map(|said| &said["message"]).filter(|message| message["level"] == "error");
        let refused: HashMap<_, _> = errors.clone().filter_map(|error| refusal(error, &woven)).collect();
        let errors: String = errors.filter_map(|error| error["rendered"].as_str()).collect();
        ensure!(!refused.is_empty(), "{errors}{}", String::from_utf8_lossy(&built.stderr));
        eprintln!("{} mutants do not compile; again without them", refused.len());
        File::options()
            .create(true)
            .append(true)
            .open(output("known/errors"))?
            .write_all(errors.as_bytes())?;
        refused.into_iter().try_for_each(|(id, outcome)| journal.add(id, outcome, ""))?;
    }
}

/// What was built last.
pub(crate) fn last() -> Result<Built> {
    let mutants = list::parse(&fs::read(output("mutants.json")).context("nothing was built yet")?)?;
    let mut programs = Vec::new();
    for program in serde_json::from_slice::<Vec<Value>>(&fs::read(output("programs.json"))?)? {
        let text = |path| program.pointer(path).and_then(Value::as_str).context(path);
        let (name, file) = (text("/target/name")?, Path::new(text("/executable")?));
        if UNIT_TESTS.contains(&name) || OTHER_TESTS.contains(&name) {
            let link =
                tempfile::Builder::new().make_in(file.with_file_name(""), |to| fs::hard_link(file, to))?;
            let package = Path::new(text("/manifest_path")?).with_file_name("");
            programs.push(Program { name: name.to_owned(), path: link.into_temp_path(), package });
        }
    }
    Ok(Built { mutants, programs })
}

/// The files of the repository with their contents, also those that are not committed yet.
fn files() -> Result<HashMap<String, Vec<u8>>> {
    let listed = Command::new("git")
        .args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(repository())
        .output()?;
    let read = |name: &str| Some((name.to_owned(), fs::read(repository().join(name)).ok()?));
    Ok(String::from_utf8(listed.stdout)?.lines().filter_map(read).collect())
}

/// Writes the copy, and returns its files that have mutants.
fn copy(
    files: &HashMap<String, Vec<u8>>,
    mutants: &[Mutant],
    journal: &Journal,
) -> Result<HashMap<String, Woven>> {
    let known = journal.read()?;
    let compiles = |id| !matches!(known.outcome(id), Some(Outcome::Unviable | Outcome::Constant));
    let mut all = HashMap::new();
    for (name, original) in files {
        let here: Vec<_> =
            mutants.iter().filter(|mutant| mutant.file == *name && compiles(mutant.id)).collect();
        let mut contents = original.clone();
        if !here.is_empty() {
            let woven = weave(str::from_utf8(original)?, &here)?;
            contents = woven.text.clone().into();
            all.insert(name.clone(), woven);
        }
        if ROOTS.contains(&name.as_str()) {
            contents.extend(format!("mod mutant {{\n{}}}\n", include_str!("switch.rs")).bytes());
        }
        if name == "Cargo.toml" {
            // Thousands of warnings would take longer than the build.
            let lints = "[workspace.lints.rust]";
            contents =
                str::from_utf8(original)?.replace(lints, &format!("{lints}\nwarnings = \"allow\"")).into();
        }
        // Cargo builds again what was written again.
        let path = output("copy").join(name);
        if fs::read(&path).ok().as_ref() != Some(&contents) {
            fs::create_dir_all(path.with_file_name(""))?;
            fs::write(path, contents)?;
        }
    }
    Ok(all)
}

/// The mutant that an error of the compiler points at.
fn refusal(error: &Value, woven: &HashMap<String, Woven>) -> Option<(Id, Outcome)> {
    // It follows from the error of another mutant of the same iterator.
    if error["message"].as_str()?.starts_with("the method `filter` exists") {
        return None;
    }
    let mut span = error["spans"].as_array()?.iter().find(|span| span["is_primary"] == true)?;
    while span["expansion"].is_object() {
        span = &span["expansion"]["span"];
    }
    // Packages in `tests` name files of the crates by `../`.
    let file = woven.get(span["file_name"].as_str()?.rsplit("../").next()?)?;
    let id = file.author(span["byte_start"].as_u64()?.try_into().ok()?)?;
    let is_constant = error["code"]["code"] == "E0015";
    Some((id, if is_constant { Outcome::Constant } else { Outcome::Unviable }))
}
