#!/usr/bin/env bash
# Runs the manual's recipes with frameworks and versions that the workspace lacks. The recipes are copied from the manual
# into a project outside the workspace, in edition 2021, which services with the older versions usually have.
# Without its recipe, a locked tonic method must fail to compile with a note that names the supported version.
# The secrets of oauth2 must be rejected in a key.
#
# Usage: tests/checks/frameworks.sh [FRAMEWORK@VERSION...], such as salvo@1.1
# Requires access to the registry.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
root=$PWD
# shellcheck source=.ci/common.sh
source .ci/common.sh

# block_with TEXT: prints the code block of the manual that contains this text.
block_with() {
    code_block "$1" lock-runtime/docs/{errors,frameworks,web-services}.md
}

# write_manifest SOURCE: writes the project's manifest, with the dependencies and features from standard input.
write_manifest() {
    cat >"$project/Cargo.toml" <<TOML
[workspace]

[package]
name = "with-$framework-${version//./_}"
edition = "2021"

[lib]
path = "$root/tests/checks/frameworks/$1"

[profile.dev]
debug = false
incremental = false

[dependencies]
tokio = { version = "1", features = ["macros", "signal", "sync", "test-util", "time"] }
$(cat)
TOML
    cp Cargo.lock "$project/"
}

check_tonic() {
    write_manifest tonic/lib.rs <<TOML
bytes = "1"
lock-runtime = { path = "$root/lock-runtime", features = ["tonic"] }
tonic = "$version"
$(block_with 'package = "tonic"')

[features]
default = ["tonic-${version/./_}"]
tonic-0_12 = []
tonic-0_13 = []
without-recipe = []
TOML
    block_with 'fn refuse' >"$project/refuse.rs"
    block_with 'fn terminated' >"$project/terminated.rs"
    block_with 'serve_with_shutdown' | sed 's/\.grpc()//' >"$project/serve.rs"

    cargo test --quiet --lib "${options[@]}"
    if cargo test --quiet --lib "${options[@]}" --no-run --features without-recipe 2>"$project/errors.log" ||
        ! grep 'note: .*tonic 0\.14' "$project/errors.log"; then
        cat "$project/errors.log"
        echo "Without the recipe, the compiler must name the supported version of tonic." >&2
        return 1
    fi
}

# check_http TEXT: tests the middleware whose code block contains this text, with the dependencies from standard input.
check_http() {
    write_manifest "http/$framework.rs" <<TOML
hyper = { version = "1", features = ["client", "http1", "http2"] }
hyper-util = { version = "0.1", features = ["tokio"] }
serde = { version = "1", features = ["derive"] }
tracing-subscriber = "0.3"
$(cat)
TOML
    block_with "$1" >"$project/middleware.rs"
    block_with 'enum ApiError' >"$project/error.rs"
    cargo test --quiet --lib "${options[@]}"
    cargo clippy --quiet --tests "${options[@]}"
}

# The workspace builds actix-web without HTTP/2.
check_actix_web() {
    check_http 'HttpServer::new' <<TOML
actix-web = { version = "$version", default-features = false, features = ["http2"] }
lock-runtime = { path = "$root/lock-runtime", features = ["actix"] }
TOML
}

check_axum() {
    check_http 'fn with_layers' <<TOML
axum = { version = "$version", features = ["http2"] }
lock-runtime = { path = "$root/lock-runtime", features = ["axum"] }
tower = { version = "0.5", features = ["limit"] }
tower-http = { version = "0.7", features = ["timeout"] }
TOML
}

check_poem() {
    check_http 'use poem::' <<TOML
lock-runtime = { path = "$root/lock-runtime" }
poem = "$version"
TOML
}

# The default features of salvo compile a large C library.
check_salvo() {
    check_http 'use salvo::' <<TOML
lock-runtime = { path = "$root/lock-runtime" }
salvo = { version = "$version", default-features = false, features = ["catch-panic", "http1", "http2-cleartext", "server", "timeout"] }
TOML
}

# In the workspace, oauth2 would enable features of `url` and `getrandom` that users do not get.
check_oauth2() {
    write_manifest oauth2.rs <<TOML
lock-runtime = { path = "$root/lock-runtime" }
oauth2 = { version = "$version", default-features = false }
TOML
    cargo test --quiet --lib "${options[@]}"
}

[ $# -gt 0 ] || set -- tonic@0.12 tonic@0.13 actix-web@4 axum@0.7 poem@3 salvo@1 oauth2@5
for name in "$@"; do
    framework=${name%@*} version=${name#*@}
    # The folder is kept, so that the next run reuses the build.
    project=$build/frameworks/$framework-$version
    options=(--manifest-path "$project/Cargo.toml" --target-dir "$build/frameworks/target")
    mkdir -p "$project"
    echo "$framework $version"
    "check_${framework//-/_}"
done
