#!/usr/bin/env bash
# Runs the manual's recipes for tonic with versions 0.12 and 0.13. The recipes and their dependency are copied from the
# manual into a project outside the workspace, in edition 2021, which services with those versions usually have.
# Without the recipe, a locked method must fail to compile with a note that names the supported version.
#
# Usage: tests/checks/older-tonic.sh [VERSION...]
# Requires access to the registry.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
root=$PWD
# shellcheck source=.ci/common.sh
source .ci/common.sh

# block_with TEXT: prints the code block of the page that contains this text.
block_with() {
    awk -v text="$1" '/^```/ { if (inside && index(code, text)) printf "%s", code; inside = !inside; code = ""; next }
        { code = code $0 "\n" }' lock-runtime/docs/web-services.md | grep .
}

# check_version VERSION: builds the project with this version of tonic, and runs its tests.
check_version() {
    # The folder is kept, so that the next run reuses the build.
    local project=$build/older-tonic/$1
    local options=(--manifest-path "$project/Cargo.toml" --target-dir "$build/older-tonic/target" --lib)
    mkdir -p "$project"
    cat >"$project/Cargo.toml" <<TOML
[workspace]

[package]
name = "older-tonic-${1/./_}"
edition = "2021"

[lib]
path = "$root/tests/checks/older-tonic/lib.rs"

[features]
default = ["tonic-${1/./_}"]
tonic-0_12 = []
tonic-0_13 = []
without-recipe = []

[profile.dev]
debug = false
incremental = false

[dependencies]
bytes = "1"
lock-runtime = { path = "$root/lock-runtime", features = ["tonic"] }
tokio = { version = "1", features = ["macros", "signal", "sync", "time"] }
tonic = "$1"
$(block_with 'package = "tonic"')
TOML
    cp Cargo.lock "$project/"
    block_with 'fn refuse' >"$project/refuse.rs"
    block_with 'fn terminated' >"$project/terminated.rs"
    block_with 'serve_with_shutdown' | sed 's/\.grpc()//' >"$project/serve.rs"

    echo "tonic $1"
    cargo test --quiet "${options[@]}"
    if cargo test --quiet "${options[@]}" --no-run --features without-recipe 2>"$project/errors.log" ||
        ! grep 'note: .*tonic 0\.14' "$project/errors.log"; then
        cat "$project/errors.log"
        echo "Without the recipe, the compiler must name the supported version of tonic." >&2
        return 1
    fi
}

[ $# -gt 0 ] || set -- 0.12 0.13
for version in "$@"; do
    check_version "$version"
done
