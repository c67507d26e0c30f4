//! Pairs each script with its table in `tables/`, and runs the cases.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use crate::backend::LockTarget;
use crate::case::{self, Case};
use crate::runner::Runner;
use crate::shipped::{self, Family};
use crate::types::options::Mode;

/// The folder of the scripts, as an argument for [`path`].
pub(crate) const SOURCES: &str = "../../lock-runtime/src/backend/redis/scripts";
/// These files are parts of other scripts, whose tables cover them.
pub(crate) const FRAGMENTS: [&str; 6] = [
    "prelude",
    "queue_call",
    "queue_dispatch",
    "queue_entries",
    "queue_release",
    "queue_turn",
];

pub(crate) struct Table {
    pub(crate) name: &'static str,
    pub(crate) script: &'static str,
    pub(crate) cases: Vec<Case>,
}

impl Table {
    pub(crate) fn read(name: &'static str, script: &'static str) -> Self {
        let cases = case::parse(&read(&format!("tables/{name}.txt")));
        assert!(!cases.is_empty(), "the table of {name}.lua is empty");
        for command in cases.iter().filter_map(|case| case.only_with.as_ref()) {
            // No server has a misspelt command, so its case would never run.
            assert!(
                script.contains(&format!("'{command}'")),
                "`only-with {command}`: {name}.lua does not send that command"
            );
        }
        Self {
            name,
            script,
            cases,
        }
    }

    async fn assert_holds(&self) {
        let mut runner = Runner::start().await;
        let script = runner.load(self.script).unwrap();
        let mut failures = Vec::new();
        for case in &self.cases {
            if let Err(difference) = runner.check(&script, case) {
                failures.push(format!("{}.txt: {}: {difference}", self.name, case.name));
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}

/// Resolves a path that is relative to this folder.
pub(crate) fn path(relative: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/lua")).join(relative)
}

pub(crate) fn read(relative: &str) -> String {
    fs::read_to_string(path(relative)).unwrap_or_else(|error| panic!("{relative}: {error}"))
}

/// Returns the names of a folder's files that have this extension, without it.
pub(crate) fn names_in(folder: &str, extension: &str) -> BTreeSet<String> {
    let files = fs::read_dir(path(folder)).unwrap();
    let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
    names
        .filter_map(|name| name.strip_suffix(extension).map(str::to_owned))
        .collect()
}

fn family(mode: Mode) -> &'static Family {
    Family::for_target(&LockTarget { mode })
}

macro_rules! tables {
    ($($name:ident: $script:expr,)*) => {
        pub(crate) fn all() -> Vec<Table> {
            vec![$(Table::read(stringify!($name), &$script)),*]
        }

        $(
            #[tokio::test]
            async fn $name() {
                Table::read(stringify!($name), &$script).assert_holds().await;
            }
        )*
    };
}

tables! {
    exclusive_acquire: family(Mode::Exclusive).acquire,
    exclusive_check: family(Mode::Exclusive).check,
    exclusive_extend: family(Mode::Exclusive).extend,
    exclusive_release: family(Mode::Exclusive).release,
    shared_acquire: family(Mode::Shared).acquire,
    shared_check: family(Mode::Shared).check,
    shared_extend: family(Mode::Shared).extend,
    shared_release: family(Mode::Shared).release,
    handoff: shipped::HANDOFF,
    holder: shipped::HOLDER,
    inspect: shipped::INSPECT,
    queue: shipped::QUEUE,
    queue_overdue: shipped::QUEUE,
    release: shipped::RELEASE,
    withdraw: shipped::WITHDRAW,
}

#[test]
fn every_script_has_a_table() {
    let mut tested: BTreeSet<_> = all().iter().map(|table| table.name.to_owned()).collect();
    assert_eq!(names_in("tables", ".txt"), tested, "a table is never run");
    tested.extend(FRAGMENTS.map(str::to_owned));
    assert_eq!(names_in(SOURCES, ".lua"), tested, "a script has no table");
}
