#!/usr/bin/env bash
# Builds programs for another target, and runs the tests in `cross/` on them. Arguments after the system go to those tests.
#
#   tests/checks/cross.sh windows    under Wine, followed by the runtime's unit tests
#   tests/checks/cross.sh musl       as static programs; root runs them in a folder without any system files
#
# Needs Linux on x86-64 and redis-server, and installs Wine and the C compilers with apt. The standard library comes from
# rustup, or else is built for conda-forge's compiler. Exits with 77 if something cannot be installed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=.ci/common.sh
source .ci/common.sh

cross="$build/cross"
system=${1:-}
launchers="$cross/launchers-$system"

# apt_install PROGRAM PACKAGE...: installs the packages if the program is missing.
apt_install() {
    local program=$1 sudo=()
    shift
    ! command -v "$program" >/dev/null || return 0
    if ! command -v apt-get >/dev/null; then
        echo "Install $program."
        exit "$skipped"
    fi
    [ "$(id -u)" -eq 0 ] || sudo=(sudo)
    "${sudo[@]}" apt-get update
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@"
}

# Sets `toolchain` to the environment of a compiler that has the standard library of `target`.
find_toolchain() {
    local prefix="$build/tools/rust-src-$rust_version"
    toolchain=()
    ! rustup target add "$target" || return 0
    if [ ! -x "$prefix/bin/cargo" ] &&
        ! micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "rust=$rust_version" "rust-src=$rust_version"; then
        echo "Neither rustup nor conda-forge can provide the standard library of Rust $rust_version for $target."
        exit "$skipped"
    fi
    # The unwinder for musl is partly C++.
    apt_install g++ g++
    toolchain=("PATH=$prefix/bin:$PATH" CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER=gcc)
    env "${toolchain[@]}" tests/checks/cross/build-std.sh "$target"
}

# cross_cargo SUBCOMMAND ARGUMENT...: runs cargo for `target`. A warning is an error, because no other check compiles the
# tests for it.
cross_cargo() {
    env "${toolchain[@]}" CARGO_TARGET_DIR="$cross" CARGO_BUILD_WARNINGS=deny CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 \
        cargo "$1" --locked --target "$target" "${@:2}"
}

# add_launcher NAME COMMAND...: writes a script with which the tests start a program as if it were native.
add_launcher() {
    mkdir -p "$launchers"
    printf '#!/usr/bin/env bash\nexec %s "$@"\n' "$(printf '%q ' "${@:2}")" >"$launchers/$1"
    chmod +x "$launchers/$1"
}

run_tests() {
    CROSS_LAUNCHERS="$launchers" cargo test "${workspace[@]}" --test cross -- "$@"
}

start_wine() {
    # Without the overrides, Wine offers to download .NET and a browser engine.
    export WINEPREFIX="$cross/wine" WINEDEBUG=-all WINEDLLOVERRIDES='mscoree,mshtml='
    local random="$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll"
    mkdir -p "$WINEPREFIX"
    # Wine's services start now and stay, so that they do not inherit the pipes of a test and keep them open.
    wineserver --kill || true
    wineserver --persistent 2>"$cross/wineserver.log"
    trap 'wineserver --kill' EXIT
    wine wineboot >"$cross/wine.log" 2>&1
    wine winecfg -v win10
    [ -e "$random" ] || x86_64-w64-mingw32-gcc -shared -o "$random" tests/checks/cross/process_prng.c -ladvapi32
}

test_windows() {
    target=x86_64-pc-windows-gnu
    apt_install wine wine wine64
    apt_install x86_64-w64-mingw32-gcc gcc-mingw-w64-x86-64-win32
    find_toolchain
    # Both commands select the same packages, so that they share the dependencies.
    local packages=(-p cross-programs -p examples -p lock-runtime --features lock-runtime/cli) programs="$cross/$target/debug" name
    cross_cargo build "${packages[@]}" --bins --example order_service
    start_wine
    for name in cross-readme cross-short-program examples/order_service redis-lock; do
        add_launcher "${name##*/}" wine "$programs/$name.exe"
    done
    add_launcher cmd wine cmd
    # cmd.exe finds `redis-lock` and `cross-worker` there.
    export WINEPATH="$programs"
    # Windows cannot fork, and `process::exit` skips the wait there.
    run_tests --skip forked_child --skip process_exit "$@"

    local slowest=(in_any_order late_and_lost_replies)
    export CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=wine
    cross_cargo test "${packages[@]}" --lib -- --quiet "${slowest[@]/#/--skip=}"
}

test_musl() {
    target=x86_64-unknown-linux-musl
    apt_install musl-gcc musl-tools
    find_toolchain
    export CC_x86_64_unknown_linux_musl=musl-gcc
    cross_cargo build -p cross-programs -p examples --bins --example order_service
    local root="$cross/empty-root" name
    rm -rf "$root"
    # `order_service` keeps its database in /tmp.
    mkdir -p "$root/tmp"
    for name in cross-readme cross-short-program examples/order_service; do
        cp "$cross/$target/debug/$name" "$root"
        name=${name##*/}
        if [ "$(id -u)" -eq 0 ]; then
            add_launcher "$name" env -u TMPDIR chroot "$root" "/$name"
        else
            add_launcher "$name" "$root/$name"
        fi
    done
    run_tests --skip windows_command:: "$@"
}

if [ "$system" != windows ] && [ "$system" != musl ]; then
    echo "usage: tests/checks/cross.sh windows|musl [TEST ARGUMENT...]" >&2
    exit 2
fi
if [ "$(uname -sm)" != "Linux x86_64" ]; then
    echo "This needs Linux on x86-64."
    exit "$skipped"
fi
apt_install "${REDIS_SERVER_BIN:-redis-server}" redis-server
"test_$system" "${@:2}"
