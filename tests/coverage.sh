#!/usr/bin/env bash
# Runs all tests, and prints how many lines of the two crates they come past, and which they do not. Arguments go to
# `cargo test`. Needs cargo-llvm-cov.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

build="$(cargo metadata --no-deps --format-version 1 --locked | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"
export CARGO_TARGET_DIR="$build/coverage"
settings="$(cargo llvm-cov show-env --sh)"
eval "$settings"
# The tests start hundreds of processes. They share a few files.
export LLVM_PROFILE_FILE="$CARGO_TARGET_DIR/%4m.profraw"
cargo llvm-cov clean --workspace

status=0
tests/run.sh --no-fail-fast "$@" || status=$?
for others in lock-runtime lock-macros; do
    # A process that a test has killed may have left half a file. The tests run the command `redis-lock` from a build of
    # their own, which is not counted.
    cargo llvm-cov report --failure-mode all --show-missing-lines --ignore-filename-regex "/($others|tests|examples|bin)/|/tests\.rs"
done
exit "$status"
