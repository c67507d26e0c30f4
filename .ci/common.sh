# shellcheck shell=bash
# Settings and functions shared by .ci/run and .ci/long. Source it from the repository root.

# Hundreds of tests panic on purpose, and their backtraces would hide a real failure.
export RUST_BACKTRACE=0
# The examples must use their own servers.
unset REDIS_URL

build="$(cargo metadata --no-deps --format-version 1 --locked | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"
mkdir -p "$build"

# The Rust version that the crates require, and on which the checks run.
rust_version="$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"

# The packages and features of tests/run.sh. Any other selection makes cargo compile the dependencies again.
workspace=(--workspace --features "lock-runtime/cli,lock-runtime/tls-native" --locked)

# Filters for the tests that .ci/run leaves to .ci/long. They build a project of their own, or hold 10,000 locks.
# shellcheck disable=SC2034 # The scripts that source this file use it.
slow_tests=(outside_the_workspace ten_thousand)

# A step returns this status if the machine cannot run it.
skipped=77

# step TITLE COMMAND...: runs a command and reports its result and duration.
# Do not call it in a condition (`if`, `||`), where bash ignores `set -e` inside the command.
step() {
    local title=$1 start=$SECONDS status options=$-
    shift
    printf '\n== %s\n   $ %s\n' "$title" "$*"
    set +e
    (
        set -e
        "$@"
    )
    status=$?
    [[ $options != *e* ]] || set -e
    if [ "$status" -eq 0 ]; then
        printf -- '-- %s: ok, %d s\n' "$title" "$((SECONDS - start))"
    elif [ "$status" -eq "$skipped" ]; then
        printf -- '-- %s: SKIPPED\n' "$title"
    else
        printf '!! %s: failed with status %d, %d s\n' "$title" "$status" "$((SECONDS - start))" >&2
    fi
    return "$status"
}

# debug_bench NAME ARGUMENT...: runs a benchmark without optimization, reusing the build of .ci/run.
debug_bench() {
    cargo bench --profile dev "${workspace[@]}" --exclude model --bench "$@"
}

# code_block TEXT PAGE...: prints the code block that contains this text, and fails if there is none.
code_block() {
    awk -v text="$1" '/^```/ { if (inside && index(code, text)) printf "%s", code; inside = !inside; code = ""; next }
        { code = code $0 "\n" }' "${@:2}" | grep .
}

# conda_install PROGRAM PACKAGE: makes a program available on the PATH, from conda-forge if it is missing.
conda_install() {
    PATH="$PATH:$build/tools/$1/bin"
    command -v "$1" >/dev/null && return
    command -v micromamba >/dev/null &&
        micromamba create --quiet --yes --prefix "$build/tools/$1" --override-channels -c conda-forge "$2"
}

install_shellcheck() {
    conda_install shellcheck shellcheck && return
    local sudo=()
    [ "$(id -u)" -eq 0 ] || sudo=(sudo)
    if [ -n "${NO_SYSTEM_PACKAGES:-}" ]; then
        echo "Install shellcheck, or unset NO_SYSTEM_PACKAGES, and run this again." >&2
        return 1
    elif command -v apt-get >/dev/null; then
        "${sudo[@]}" apt-get update
        "${sudo[@]}" apt-get install -y --no-install-recommends shellcheck
    elif command -v brew >/dev/null; then
        brew install shellcheck
    else
        echo "Install shellcheck and run this again." >&2
        return 1
    fi
}

install_ruff() {
    conda_install ruff ruff || python3 -m pip install --quiet --target "$build/tools/ruff" ruff
}

# install_cargo_tool NAME VERSION: installs a cargo subcommand into the build directory unless that version is installed.
install_cargo_tool() {
    PATH="$build/tools/$1/bin:$PATH"
    [[ $(cargo "${1#cargo-}" --version 2>/dev/null) != "$1 $2."* ]] || return 0
    # A tool's own manifest may optimize its dependencies even with --debug, which takes longer than the check.
    CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug --config 'profile.dev.package."*".opt-level=0' \
        --root "$build/tools/$1" --version "^$2" "$1"
}

# use_targets TARGET...: selects the required Rust version, with the standard libraries of these targets, for the rest of
# the step. It comes from rustup if possible, and otherwise from conda-forge. Returns `$skipped` if neither has it.
use_targets() {
    local version=$rust_version prefix="$build/tools/rust-$rust_version" target options=() packages=()
    for target in "$@"; do
        options+=(--target "$target")
        packages+=("rust-std-$target=$version")
        prefix+="-$target"
    done
    if [ ! -x "$prefix/bin/cargo" ]; then
        if rustup toolchain install "$version" --profile minimal --no-self-update "${options[@]}"; then
            export RUSTUP_TOOLCHAIN=$version
            return
        fi
        if ! micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "rust=$version" "${packages[@]}"; then
            echo "Neither rustup nor conda-forge can install Rust $version $*"
            return "$skipped"
        fi
    fi
    PATH="$prefix/bin:$PATH"
}
