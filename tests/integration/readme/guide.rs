//! Checks the guide's text. `tests/checks/postgres.sh` builds and runs its program.

use super::{MANUAL, anchors, block_containing, blocks, read};

const GUIDE: &str = "lock-runtime/docs/guide.md";

/// Returns the refund recipe, which `tests/checks/postgres.sh` copies from the manual and runs.
pub(super) fn refund_recipe() -> String {
    block_containing(&format!("{MANUAL}/orders.md"), "fn refund")
}

/// Returns the guide's Rust blocks, and the refund recipe to which it links.
pub(super) fn examples() -> Vec<String> {
    let page = read(GUIDE);
    let rust = blocks(&page)
        .into_iter()
        .filter(|(language, _)| language.starts_with("rust"));
    rust.map(|(_, code)| code.to_owned())
        .chain([refund_recipe()])
        .collect()
}

#[test]
fn table_of_warnings_has_only_real_outcomes() {
    let known = anchors(&read(format!("{MANUAL}/operating.md")));
    let page = read(GUIDE);
    let (_, table) = page.split_once("\n| `outcome` |").unwrap();
    let cells = table.lines().filter_map(|row| row.strip_prefix("| "));
    for cell in cells.filter_map(|row| row.split(" | ").next()) {
        for outcome in cell.split('`').skip(1).step_by(2) {
            assert!(known.contains(outcome), "{outcome}");
        }
    }
}
