#!/usr/bin/env bash
# Runs the two commands of the README on a minimal Debian, to find what they assume about a machine.
#
#   tests/checks/fresh-machine.sh              builds the machine, runs both commands, and deletes the machine if they pass
#   tests/checks/fresh-machine.sh COMMAND...   runs a command on the machine that a failed run has left, with the current sources
#
# The machine has a C compiler, git, sudo, CA certificates, and the newest Rust from rustup or conda-forge with rust-src. The
# commands run as an ordinary user, with at most 1,024 open files, and in a path with a space.
#
# Needs Linux and root, and exits with 77 if it cannot run here. The machine is a chroot that shares the host's network. It is
# not a sandbox: run only code that you would run as root.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# shellcheck source=.ci/common.sh
source .ci/common.sh

folder="$build/fresh-machine"
root="$folder/root"
# The user may use sudo, so its id must not be that of a user of the host.
user_id=54321
home=/home/contributor
checkout="$home/my projects/redis-lock"

skip() {
    echo "$1" >&2
    exit "$skipped"
}

# Runs a command in new mount and process namespaces, so that no mount or process outlives it. No folder of the host is
# mounted in the machine, so deleting the machine cannot reach the host's files.
isolated() {
    unshare --mount --propagation private --pid --fork --kill-child "$@"
}

# Runs a command on the machine as root, without the host's environment.
enter() {
    # The shell stays as process 1, which must reap orphans.
    # shellcheck disable=SC2016 # The inner shell expands the variables.
    isolated bash -ec '
        mount -t proc proc "$0/proc"
        mount -t devpts -o ptmxmode=666 devpts "$0/dev/pts"
        mount -t tmpfs tmpfs "$0/dev/shm"
        chroot "$0" "$@" || exit' "$root" env -i PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive "$@"
}

# Runs a command in the machine's checkout as the user. CI forbids tests/run.sh to leave out a test. The two
# variables of Cargo only shorten the build.
as_user() {
    enter prlimit --nofile=1024 setpriv --reuid "$user_id" --regid "$user_id" --init-groups \
        env --chdir "$checkout" HOME="$home" PATH=/opt/rust/bin:/usr/bin LANG=C.UTF-8 CI=true \
        CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false "${download_settings[@]}" "$@"
}

# Prints the variables with which cargo, pip and npm reach the same sources as on the host.
print_download_settings() {
    local value
    env | grep -iE '^(https?|no)_proxy=' || true
    if value="${PIP_INDEX_URL:-$(python3 -m pip config get global.index-url 2>/dev/null)}"; then
        echo "PIP_INDEX_URL=$value"
    fi
    if value="$(npm config get registry 2>/dev/null)"; then
        echo "npm_config_registry=$value"
    fi
    echo NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt
}

install_debian() {
    local mirror
    if ! command -v debootstrap >/dev/null; then
        apt-get update
        DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends debootstrap debian-archive-keyring
    fi
    # If the host has no Debian mirror, debootstrap uses its default.
    # shellcheck disable=SC2016 # apt expands the field.
    mirror="$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | sed -n '\#/debian/$#{p;q}')"
    isolated debootstrap --variant=minbase --force-check-gpg stable "$root" ${mirror:+"$mirror"} | tail -n 1

    cp /etc/hosts "$root/etc/"
    apt-config dump | sed -n '/^Acquire::https\?::Proxy /p' >"$root/etc/apt/apt.conf.d/proxy"
    if [ -d /usr/local/share/ca-certificates ]; then
        cp -RL /usr/local/share/ca-certificates "$root/usr/local/share/"
    fi
    # Without this, dpkg spends minutes syncing files that will be deleted.
    echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/no-sync"
    # Packages must not start their services on the host's network.
    printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$root/usr/sbin/policy-rc.d"
    enter apt-get install -y -qq --no-install-recommends gcc libc6-dev git sudo ca-certificates >/dev/null
    # The package lists of a new machine are missing or stale.
    enter apt-get distclean

    enter useradd --create-home --uid "$user_id" contributor
    echo 'contributor ALL=(root) NOPASSWD: ALL' | install -m 440 /dev/stdin "$root/etc/sudoers.d/contributor"
    enter setpriv --reuid "$user_id" --regid "$user_id" --init-groups mkdir -p "$checkout" "$home/.cargo"
}

install_rust() {
    local prefix="$root/opt/rust" config="${CARGO_HOME:-$HOME/.cargo}/config.toml"
    if RUSTUP_HOME="$folder/rustup" rustup toolchain install stable --profile minimal --component rust-src --no-self-update; then
        mv "$folder"/rustup/toolchains/stable-* "$prefix"
    elif ! micromamba create --quiet --yes --always-copy --prefix "$prefix" --override-channels -c conda-forge --no-deps \
        {rust,rust-src,"rust-std-$(rustc --print host-tuple)"}">=$rust_version"; then
        skip "Neither rustup nor conda-forge can install Rust $rust_version or later."
    fi
    if [ -f "$config" ]; then
        awk '/^\[/ { is_source = /^\[source\./ } is_source' "$config" >"$root$home/.cargo/config.toml"
    fi
}

copy_sources() {
    as_user find . -mindepth 1 -maxdepth 1 ! -name target -exec rm -rf {} +
    # tar keeps the modification times, so a second run rebuilds only what has changed.
    git ls-files -z --cached --others --exclude-standard | tar -c -f - --ignore-failed-read --null -T - | as_user tar -x -f -
}

if [ "$(uname -s)" != Linux ] || [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null || ! isolated true; then
    skip "A fresh machine needs Debian or Ubuntu, root, and permission to create namespaces."
fi
umask 022
mapfile -t download_settings < <(print_download_settings)

if [ $# -gt 0 ]; then
    if [ ! -d "$root$checkout" ]; then
        echo "No machine is left from a failed run: run this without arguments first." >&2
        exit 2
    fi
    copy_sources
    as_user "$@"
    exit
fi

rm -rf --one-file-system "$folder"
# Other users of the host must not reach the machine's setuid programs.
mkdir -m 700 "$folder"
step "install Debian" install_debian
step "install Rust" install_rust
copy_sources
# shellcheck disable=SC2016 # The inner shell expands the commands.
as_user sh -ec 'echo "Debian $(cat /etc/debian_version)"; rustc --version; test -d "$(rustc --print sysroot)/lib/rustlib/src"'

step "the README's example" as_user cargo run --example order_service
step "the README's tests" as_user tests/run.sh
rm -rf --one-file-system "$folder"
