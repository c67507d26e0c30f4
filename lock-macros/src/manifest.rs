//! Finds the runtime crate in the user's `Cargo.toml`.

use syn::Ident;

/// Returns the name under which the package depends on the runtime. Dev-dependencies and
/// build-dependencies do not count.
///
/// This scans lines instead of parsing TOML, which would add a parser to every user's build. If it
/// misses an unusually formatted dependency, the caller falls back to the name in scope.
pub(crate) fn runtime_in(manifest: &str) -> Option<Ident> {
    let mut table = None;
    let mut name = String::new();
    let mut renamed = None;
    // The number of open brackets. An entry continues until all are closed.
    let mut open = 0;
    for line in manifest.lines() {
        let line: String = line.split('#').next()?.split_whitespace().collect();
        if open == 0 {
            if line.starts_with('[') {
                table = dependency(&line).map(ToOwned::to_owned);
            }
            let key = line.split(['.', '=']).next()?;
            let key = table
                .as_deref()
                .filter(|table| !table.is_empty())
                .unwrap_or(key);
            name = key.replace(['"', '\''], "").replace('-', "_");
        }
        open = (open + line.matches(['[', '{']).count())
            .saturating_sub(line.matches([']', '}']).count());
        if table.is_none() {
            continue;
        }
        if name == "lock_runtime" {
            return syn::parse_str(&name).ok();
        }
        if line
            .replace('\'', "\"")
            .contains("package=\"lock-runtime\"")
        {
            renamed.get_or_insert_with(|| name.clone());
        }
    }
    syn::parse_str(&renamed?).ok()
}

/// Returns `name` for the header `[dependencies.name]`, and an empty string for `[dependencies]`.
/// Both may be target-specific.
fn dependency(header: &str) -> Option<&str> {
    let (target, name) = header
        .strip_prefix('[')?
        .strip_suffix(']')?
        .rsplit_once("dependencies")?;
    let is_normal = target.is_empty() || target.starts_with("target.") && target.ends_with('.');
    is_normal.then(|| name.trim_start_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dependency_is_found_by_its_table() {
        for (manifest, name) in [
            (
                "[dependencies]\nserde = \"1\"\nlock-runtime = \"0.1\"",
                "lock_runtime",
            ),
            (
                "[dependencies] # all\r\nlock-runtime.workspace = true\r\n",
                "lock_runtime",
            ),
            (
                "[ dependencies ]\n\"lock_runtime\" = { path = \"..\" }",
                "lock_runtime",
            ),
            (
                "[dependencies.lock-runtime]\nversion = \"0.1\"",
                "lock_runtime",
            ),
            (
                "[target.'cfg(unix)'.dependencies]\nlock-runtime = \"0.1\"",
                "lock_runtime",
            ),
            (
                "[target.x86_64-pc-windows-msvc.dependencies.lock-runtime]",
                "lock_runtime",
            ),
            (
                "[dependencies]\nmy-locks = { version = \"0.1\", package = \"lock-runtime\" }",
                "my_locks",
            ),
            (
                "[dependencies.locks]\nversion = \"0.1\"\npackage = 'lock-runtime'",
                "locks",
            ),
            (
                "[dependencies]\nold = { package = \"lock-runtime\" }\nlock-runtime = \"0.2\"",
                "lock_runtime",
            ),
            (
                "[dependencies]\nlocks = {\n  package = \"lock-runtime\",\n}",
                "locks",
            ),
            (
                "[dependencies]\nlocks = { features = [\n  \"axum\",\n], package = \"lock-runtime\" }",
                "locks",
            ),
            ("[package]\nname = \"lock-runtime\"", ""),
            (
                "[dependencies]\nplatform = \"1\" # has lock-runtime = \"0.1\"",
                "",
            ),
            (
                "[dependencies]\n# lock-runtime = \"0.1\"\nlock-runtime-tools = \"1\"",
                "",
            ),
            (
                "[dependencies]\nplatform = \"1\"\n\n[dev-dependencies]\nlock-runtime = \"0.1\"",
                "",
            ),
            ("[workspace.dependencies]\nlock-runtime = \"0.1\"", ""),
            (
                "[target.'cfg(unix)'.dev-dependencies]\nlock-runtime = \"0.1\"",
                "",
            ),
            ("[build-dependencies.lock-runtime]\nversion = \"0.1\"", ""),
            (
                "[dependencies]\nplatform = \"1\"\n[features]\nlock-runtime = []",
                "",
            ),
            ("", ""),
        ] {
            let found = runtime_in(manifest).map_or_default(|name| name.to_string());
            assert_eq!(found, name, "{manifest}");
        }
    }
}
