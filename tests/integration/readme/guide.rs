//! Lists the guide's examples. `tests/checks/postgres.sh` builds and runs its program.

use super::{MANUAL, blocks, read};

/// Returns the guide's Rust blocks.
pub(super) fn examples() -> Vec<String> {
    let page = read(format!("{MANUAL}/guide.md"));
    let rust = blocks(&page)
        .into_iter()
        .filter(|(language, _)| language.starts_with("rust"));
    rust.map(|(_, code)| code.to_owned()).collect()
}
