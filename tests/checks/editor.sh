#!/usr/bin/env bash
# Checks with rust-analyzer that the attribute does not change hovers or "Go to definition" in a function's body.
#
# Usage: tests/checks/editor.sh [CHECKOUT], to test the library of another checkout.
# Requires python3. Installs rust-analyzer from rustup or conda-forge, and exits with 77 if neither has it.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
checkout=$(cd "${1:-$root}" && pwd)
cd "$root"
# shellcheck source=.ci/common.sh
source .ci/common.sh

prefix=$build/tools/rust-analyzer
if rustup toolchain install "$rust_version" --profile minimal --component rust-analyzer,rust-src --no-self-update; then
    export RUSTUP_TOOLCHAIN=$rust_version
elif [ -x "$prefix/bin/rust-analyzer" ] || { command -v micromamba >/dev/null &&
    micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge rust=1.95 rust-src=1.95; }; then
    # conda-forge's Rust 1.96 has no rust-analyzer. 1.95 is too old for the crate, so only the server and the source of its library are used.
    mkdir -p "$prefix/server"
    ln -sf ../bin/rust-analyzer "$prefix/server/"
    export PATH=$prefix/server:$PATH RUST_SRC_PATH=$prefix/lib/rustlib/src/rust/library
else
    echo "Neither rustup nor conda-forge can install rust-analyzer."
    exit "$skipped"
fi
rust-analyzer --version

project=$build/editor
mkdir -p "$project/src"
cp tests/checks/editor/functions.rs "$project/src/lib.rs"
cp "$checkout/Cargo.lock" "$project/"
cat >"$project/Cargo.toml" <<TOML
[workspace]

[package]
name = "shop"
edition = "2024"

[dependencies]
async-trait = "0.1"
lock-runtime = { path = "$checkout/lock-runtime" }
TOML
export CARGO_TARGET_DIR=$project/target
cargo check --quiet --manifest-path "$project/Cargo.toml"
python3 -B tests/checks/editor/check.py "$project"
