//! The mutants, as cargo-mutants lists them.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use proc_macro2::LineColumn;
use serde_json::Value;

/// The hash of a mutant's name.
pub(crate) type Id = u64;

pub(crate) struct Mutant {
    pub(crate) id: Id,
    /// The file and the change. It has no line, so it stays the same when other functions change.
    pub(crate) name: String,
    pub(crate) file: String,
    pub(crate) function: String,
    pub(crate) returns: String,
    pub(crate) genre: String,
    /// What is replaced.
    pub(crate) span: [LineColumn; 2],
    pub(crate) replacement: String,
}

/// The list as JSON.
pub(crate) fn ask() -> Result<Vec<u8>> {
    let listed = Command::new("cargo")
        .args(["mutants", "--list", "--json", "-p", "lock-macros", "-p", "lock-runtime"])
        .current_dir(crate::repository())
        .output()?;
    let said = String::from_utf8_lossy(&listed.stderr);
    ensure!(listed.status.success(), "{said}\nIs it installed? `cargo install --locked cargo-mutants`");
    Ok(listed.stdout)
}

pub(crate) fn parse(json: &[u8]) -> Result<Vec<Mutant>> {
    let mut seen = HashMap::new();
    let listed: Vec<Value> = serde_json::from_slice(json)?;
    listed.iter().map(|one| mutant(one, &mut seen).with_context(|| format!("no mutant: {one}"))).collect()
}

fn mutant(listed: &Value, seen: &mut HashMap<String, usize>) -> Option<Mutant> {
    let text = |path: &str| Some(listed.pointer(path)?.as_str()?.to_owned());
    let place = |end: &str| {
        let number = |of: &str| usize::try_from(listed["span"][end][of].as_u64()?).ok();
        Some(LineColumn { line: number("line")?, column: number("column")? - 1 })
    };
    let file = text("/file")?;
    let name = format!("{file}: {}", text("/name")?.split_once(": ")?.1);
    let name = match *seen.entry(name.clone()).and_modify(|times| *times += 1).or_insert(1) {
        1 => name,
        times => format!("{name} #{times}"),
    };
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    Some(Mutant {
        id: hasher.finish(),
        name,
        file,
        function: text("/function/function_name").unwrap_or_default(),
        returns: text("/function/return_type").unwrap_or_default(),
        genre: text("/genre")?,
        span: [place("start")?, place("end")?],
        replacement: text("/replacement")?,
    })
}
