//! Sets `cfg(snapshot_compiler)` on the `rust-version` of the manifest, which produced the
//! compile-fail snapshots.
//!
//! The tests compare the compiler's messages and forbid warnings only on that version, because any
//! later one can reword a message or add a warning.

use std::env;
use std::process::Command;

const SNAPSHOT_VERSION: &str = env!("CARGO_PKG_RUST_VERSION");

fn main() {
    println!("cargo::rerun-if-env-changed=RUSTC");
    println!("cargo::rustc-check-cfg=cfg(snapshot_compiler)");
    println!("cargo::rustc-env=SNAPSHOT_VERSION={SNAPSHOT_VERSION}");
    let rustc = env::var_os("RUSTC").expect("cargo sets RUSTC");
    let output = Command::new(rustc).arg("--version").output();
    let version = output.expect("rustc prints its version").stdout;
    if version.starts_with(format!("rustc {SNAPSHOT_VERSION}.").as_bytes()) {
        println!("cargo::rustc-cfg=snapshot_compiler");
    }
}
