//! A record of side effects that survives the process that caused them.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

/// A file with one entry on each line.
#[derive(Clone)]
pub(super) struct Ledger(PathBuf);

impl Ledger {
    /// Opens the ledger in `folder`, and creates it if it is missing.
    pub(super) fn open(folder: &Path) -> Self {
        let path = folder.join("ledger");
        let file = OpenOptions::new().create(true).append(true).open(&path);
        file.unwrap();
        Self(path)
    }

    pub(super) fn record(&self, entry: &str) {
        let mut file = OpenOptions::new().append(true).open(&self.0).unwrap();
        file.write_all(format!("{entry}\n").as_bytes()).unwrap();
    }

    pub(super) fn count(&self, entry: &str) -> usize {
        let entries = fs::read_to_string(&self.0).unwrap();
        entries.lines().filter(|line| *line == entry).count()
    }

    pub(super) fn has(&self, entry: &str) -> bool {
        self.count(entry) > 0
    }
}
