#!/usr/bin/env bash
# Rolling-deployment test: runs the latest release beside the working tree, on one Redis server.
#
# Usage: tests/checks/rolling.sh [unittest options, such as -k fenc]
# Requires the full git history, python3, redis-server and redis-cli.
set -euo pipefail

root=$(cd "$(dirname "$0")/../.." && pwd)
cd "$root"
# Sharing the workspace's target directory reuses the dependencies that are already compiled with the same features.
target=$(cargo metadata --no-deps --format-version 1 |
    python3 -c 'import json, sys; print(json.load(sys.stdin)["target_directory"])')

# build_worker VERSION SOURCE: compiles the worker against the library in the directory SOURCE.
build_worker() {
    local version=$1 source=$2
    local package=$target/rolling/worker-$version
    mkdir -p "$package"
    cat >"$package/Cargo.toml" <<TOML
[workspace]

[package]
name = "rolling-worker-$version"
edition = "2024"

[[bin]]
name = "rolling-worker-$version"
path = "$root/tests/checks/rolling/worker.rs"

[dependencies]
lock-runtime = { path = "$source/lock-runtime" }
tokio = { version = "1", features = ["rt-multi-thread", "sync"] }

[profile.dev]
debug = false
TOML
    # Start from the workspace's dependency versions. Cargo adds any crate that only the release needs.
    cp Cargo.lock "$package/"
    cargo build --quiet --manifest-path "$package/Cargo.toml" --target-dir "$target"
}

commit=$(cat tests/checks/release.txt)
if ! git cat-file -e "$commit^{commit}" 2>/dev/null; then
    echo "commit $commit is missing; in a shallow clone, run: git fetch --unshallow" >&2
    exit 1
fi
mkdir -p "$target/rolling/$commit"
git archive "$commit" | tar -x -C "$target/rolling/$commit"
build_worker released "$target/rolling/$commit"
build_worker current "$root"

ROLLING_WORKERS=$target/debug python3 tests/checks/rolling/check.py -v "$@"
