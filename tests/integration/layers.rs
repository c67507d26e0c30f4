//! Each source folder of `lock-runtime` belongs to a layer, and imports only from folders in lower
//! layers.

use std::fs;
use std::path::Path;

/// The source folders of each layer, from the lowest layer to the highest. Folders in the same
/// layer must not import each other.
const LAYERS: [&[&str]; 8] = [
    &["util"],
    &["types"],
    &["client", "waiting"],
    &["backend"],
    &["local_queue", "observe"],
    &["lock"],
    &["api"],
    &["attribute", "web"],
];

/// Returns the code of a folder, without comments and unit tests.
pub(crate) fn code(path: &Path) -> String {
    if path
        .file_stem()
        .is_some_and(|name| name == "tests" || name == "schedules")
    {
        return String::new();
    }
    if path.is_dir() {
        return fs::read_dir(path)
            .unwrap()
            .map(|entry| code(&entry.unwrap().path()))
            .collect();
    }
    let text = fs::read_to_string(path).unwrap();
    let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
    product
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
fn folders_import_only_from_lower_layers() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lock-runtime/src");
    for (level, layer) in LAYERS.iter().enumerate() {
        for folder in *layer {
            // A path in an exported macro is an import of the user's code.
            let code = code(&source.join(folder)).replace("$crate::__private", "");
            let below = LAYERS[..level].concat();
            // A path must name its folder, because the crate root re-exports items of every layer.
            for path in code.split("crate::").skip(1) {
                let mut words = path.split(|c: char| !c.is_alphanumeric() && c != '_');
                let first = words.next().unwrap();
                assert!(
                    first == *folder || below.contains(&first),
                    "{folder} imports crate::{}",
                    path.lines().next().unwrap()
                );
            }
            assert!(
                level == 0 || code.contains("crate::util::") || code.contains("crate::types::"),
                "no imports were found in {folder}"
            );
        }
    }
    let mut entries: Vec<_> = fs::read_dir(source)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    entries.retain(|name| !LAYERS.concat().iter().any(|folder| name == folder));
    entries.sort();
    assert_eq!(
        entries,
        ["bin", "lib.rs", "manual.rs"],
        "add a new folder to LAYERS"
    );
}

#[test]
fn redis_client_imports_nothing_from_the_lock_protocol() {
    const GENERAL_TYPES: [&str; 4] = ["error::", "key::hash_tag", "options::bounded", "topology::"];
    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lock-runtime/src/client");
    let source = code(&client);
    let paths: Vec<_> = source.split("crate::").skip(1).collect();
    assert!(paths.len() > 10, "no imports were found");
    for path in paths {
        let is_general = |rest: &str| GENERAL_TYPES.iter().any(|name| rest.starts_with(name));
        let is_allowed = path.starts_with("client::")
            || path.starts_with("util::")
            || path.strip_prefix("types::").is_some_and(is_general);
        assert!(
            is_allowed,
            "the client imports crate::{}",
            path.lines().next().unwrap()
        );
    }
    assert!(
        !source.contains("super::super"),
        "write such a path from the crate root"
    );
    assert!(
        !code(&client.join("mod.rs")).contains("super::"),
        "the client imports from its parent"
    );
}

#[test]
fn redis_client_imports_in_one_direction() {
    /// From the lowest layer to the highest.
    const LAYERS: [&str; 4] = ["config", "connection", "router", "execute"];
    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("../lock-runtime/src/client");
    let imports = |code: &str, module: &str| {
        let paths = [format!("{module}::"), format!("::{module};")];
        paths.iter().any(|path| code.contains(path))
    };
    for entry in fs::read_dir(&client).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        // The other modules are shared by all layers. These describe a request on a connection.
        let shared_level = usize::from(["command", "negotiation", "request_log"].contains(&name));
        let level = LAYERS.iter().position(|layer| *layer == name);
        let code = code(&path);
        if let Some(below) = level.and_then(|level| level.checked_sub(1)) {
            assert!(
                imports(&code, LAYERS[below]),
                "no imports were found in {name}"
            );
        }
        for above in &LAYERS[level.unwrap_or(shared_level) + 1..] {
            assert!(!imports(&code, above), "{name} imports {above}");
        }
    }
}
