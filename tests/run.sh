#!/usr/bin/env bash
# Installs what the tests need and runs them all. Arguments go to `cargo test`. A failure does not stop the run.
#
# If an optional program cannot be installed, the tests that need it are left out, and the last lines name them. With CI set,
# every program is required.
#
# With NO_SYSTEM_PACKAGES set, the script installs no system package and never calls sudo.
#
# This script must run on bash 3.2, the version that macOS has.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

required="redis-server redis-cli openssl script"
optional="twemproxy python node timeout"
node=26
redis_py=8.2.1
redlock=5.0.0-beta.2
ioredis=6.2.0

is_installed() {
    case $1 in
        redis-server) command -v "${REDIS_SERVER_BIN:-redis-server}" ;;
        # The feature tls-native links OpenSSL, and the tests of Ctrl-C get their terminal from `script`.
        openssl) [ "$(uname -s)" != Linux ] || [ -n "${OPENSSL_DIR:-}" ] || pkg-config --exists openssl ;;
        redis-cli | script | timeout) command -v "$1" ;;
        # Debian installs it in /usr/sbin.
        twemproxy) command -v nutcracker || [ -x /usr/sbin/nutcracker ] ;;
        python) python3 -m pip --version ;;
        node) command -v npm && [[ $(node --version) =~ ^v([0-9]+) ]] && ((BASH_REMATCH[1] >= node)) ;;
    esac >/dev/null 2>&1
}

# Prints the packages that provide a program, or nothing if this system has none.
packages_of() {
    case $manager:$1 in
        apt-get:redis-server) echo redis-server ;;
        apt-get:redis-cli) echo redis-tools ;;
        apt-get:openssl) echo pkg-config libssl-dev ;;
        apt-get:script) echo bsdutils ;;
        apt-get:twemproxy | brew:twemproxy) echo nutcracker ;;
        apt-get:python | dnf:python) echo python3 python3-pip ;;
        # The packages that contain these programs differ between releases.
        dnf:redis-* | dnf:script) echo "/usr/bin/$1" ;;
        dnf:openssl) echo pkgconf-pkg-config openssl-devel ;;
        pacman:redis-*) echo valkey ;;
        pacman:openssl) echo pkgconf openssl ;;
        pacman:script) echo util-linux ;;
        pacman:python) echo python python-pip ;;
        apk:redis-* | brew:redis-*) echo redis ;;
        apk:openssl) echo pkgconf openssl-dev ;;
        apk:script) echo util-linux-misc ;;
        apk:twemproxy) echo twemproxy ;;
        apk:python) echo python3 py3-pip ;;
        brew:python | brew:node) echo "$1" ;;
        # If Node.js is installed but too old, the system's package would not help.
        ?*:node) { command -v node && command -v npm; } >/dev/null || echo nodejs npm ;;
        # macOS lacks it.
        ?*:timeout) echo coreutils ;;
    esac
}

# Prints the text in the names of all tests that need an optional program.
tests_of() {
    case $1 in
        twemproxy) echo through_twemproxy ;;
        python) echo redis_py ;;
        node) echo languages::node_redlock ;;
        timeout) echo recipe_faults::commands ;;
    esac
}

manager='' refresh='' install=''
for candidate in apt-get dnf pacman apk brew; do
    [ -n "$manager" ] || ! command -v "$candidate" >/dev/null || manager=$candidate
done
case $manager in
    apt-get) refresh="apt-get update" install="apt-get install -y --no-install-recommends" ;;
    dnf) install="dnf install -y" ;;
    pacman) install="pacman -S --needed --noconfirm" ;;
    apk) install="apk add" ;;
    brew) install="brew install" ;;
esac

# Sets `missing` to the missing programs, and `packages` to the packages of each one that has some.
find_missing() {
    local program names
    missing='' packages=()
    for program in $required $optional; do
        if ! is_installed "$program"; then
            missing+=" $program" names="$(packages_of "$program")"
            [ -z "$names" ] || packages+=("$names")
        fi
    done
}

# Uses one command for each program, so that an unavailable package does not hold back the others.
install_packages() {
    local names commands="export DEBIAN_FRONTEND=noninteractive${refresh:+; $refresh}"
    for names in "${packages[@]}"; do
        commands+="; $install $names"
    done
    if [ "$manager" = brew ] || [ "$(id -u)" -eq 0 ]; then
        announce_installation ''
        sh -c "$commands"
    elif command -v sudo >/dev/null; then
        announce_installation ' with sudo'
        sudo sh -c "$commands"
    fi
}

announce_installation() {
    echo "Installing ${packages[*]}$1. Set NO_SYSTEM_PACKAGES=1 to install no system package." >&2
    if [[ $missing == *redis-server* ]]; then
        echo "The Redis package may start a system service on port 6379, which the tests do not use." >&2
    fi
}

# Prints a warning if the server is older than Redis 6.2, and nothing otherwise.
warning_about_old_redis() {
    local server="${REDIS_SERVER_BIN:-redis-server}" pattern=' v=(([0-9]+)\.([0-9]+)[.0-9]*)'
    if [[ $("$server" --version 2>/dev/null) =~ $pattern ]] && ((BASH_REMATCH[2] * 100 + BASH_REMATCH[3] < 602)); then
        echo "$server is Redis ${BASH_REMATCH[1]}, but the tests need 6.2 or newer. Set REDIS_SERVER_BIN to a newer server."
    fi
}

print_advice() {
    local as_root=" as root"
    [ "$manager" != brew ] || as_root=''
    if [ ${#packages[@]} -gt 0 ]; then
        printf 'To install the missing packages, run this%s:\n    %s\n' "$as_root" "${refresh:+$refresh && }$install ${packages[*]}"
    fi
    if [[ $missing == *node* ]]; then
        echo "The Node test needs Node.js $node or later, with npm. If your system's package is older, see https://nodejs.org/en/download."
    fi
}

# shellcheck disable=SC2329 # install_library calls it.
redis_py_into() {
    PIP_ROOT_USER_ACTION=ignore PIP_DISABLE_PIP_VERSION_CHECK=1 \
        python3 -m pip install --quiet --target "$1" "redis==$redis_py"
}

# shellcheck disable=SC2329 # install_library calls it.
redlock_into() {
    npm install --silent --no-audit --no-fund --prefix "$1" "redlock@$redlock" "ioredis@$ioredis"
}

# install_library PROGRAM NAME VERSION: runs NAME_into on a folder in the build directory, unless it has that version. If
# this fails, the program counts as missing.
install_library() {
    local folder="$build/languages/$2"
    if [[ $missing == *" $1"* ]] || [ "$(cat "$folder/installed" 2>/dev/null)" = "$3" ]; then
        return
    fi
    rm -rf "$folder"
    mkdir -p "$folder"
    if "$2_into" "$folder"; then
        echo "$3" >"$folder/installed"
    else
        echo "Could not install $3 for $1." >&2
        missing+=" $1"
    fi
}

# Exits if a program is missing whose tests may not be left out.
check_missing() {
    local program
    for program in $missing; do
        if [ -n "${CI:-}" ] || [[ $required == *"$program"* ]]; then
            echo "The tests cannot run${CI:+ with CI set}. Missing:$missing." >&2
            print_advice >&2
            if [[ $missing == *redis-server* ]]; then
                echo "Set REDIS_SERVER_BIN to use a server outside the PATH. A bare 'cargo test' tests the two crates without one." >&2
            fi
            exit 1
        fi
    done
}

if [ -n "${REDIS_SERVER_BIN:-}" ] && ! is_installed redis-server; then
    echo "REDIS_SERVER_BIN names $REDIS_SERVER_BIN, and there is no such program." >&2
    exit 1
fi
find_missing
if [ ${#packages[@]} -gt 0 ] && [ -z "${NO_SYSTEM_PACKAGES:-}" ]; then
    install_packages || true
    find_missing
fi
check_missing
old_redis="$(warning_about_old_redis)"
[ -z "$old_redis" ] || echo "$old_redis" >&2

build="$(cargo metadata --no-deps --format-version 1 --locked | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"
install_library python redis_py "redis $redis_py"
install_library node redlock "redlock $redlock, ioredis $ioredis"
check_missing

# Nearly all tests wait most of the time, so five share a core. Each may need 128 open files.
ulimit -Sn 5120 2>/dev/null || ulimit -Sn hard
threads=$((5 * $(getconf _NPROCESSORS_ONLN))) most_threads=$(($(ulimit -Sn) / 128))
export RUST_TEST_THREADS="${RUST_TEST_THREADS:-$((threads < most_threads ? threads : most_threads))}"

# Cargo rejects a repeated flag.
[[ " ${*:-} " == *" --no-fail-fast "* ]] || set -- --no-fail-fast "$@"
for program in $missing; do
    [[ " $* " == *" -- "* ]] || set -- "$@" --
    set -- "$@" --skip "$(tests_of "$program")"
done

# With those that the tests enable, these are all features except tls-rustls-aws-lc. It compiles a large C library that
# the tests never use, because ring takes precedence.
set -- cargo test --workspace --features lock-runtime/cli,lock-runtime/tls-native --locked "$@"
[ -n "$missing$old_redis" ] || exec "$@"

status=0
"$@" || status=$?
print_advice >&2
for program in $missing; do
    echo "Left out because $program is missing: the tests with '$(tests_of "$program")' in their names." >&2
done
[ -z "$old_redis" ] || echo "$old_redis" >&2
exit "$status"
