#!/usr/bin/env bash
# Runs the guide's program and the manual's sqlx recipes against temporary PostgreSQL and Redis servers. The code and its
# dependencies are copied from the manual into a project outside the workspace, so that nothing else builds sqlx.
#
# Usage: tests/checks/postgres.sh [PART [FILTER]]
#   sections  The guide's program gives the shown output after each section, and needs each of its attributes.
#   faults    Two instances of that program keep its promises under load and faults.
#   recipes   The transaction and refund recipes.
#   drivers   The transactions of the latest database drivers are recognized.
#   bench     The program's throughput against a hand-written lock, in about five minutes. It runs only if it is named,
#             and takes [PROFILE [PAIRS [SECONDS]]] instead of a filter. The defaults are `release 30 3`.
#
# `sections` alone, which .ci/run runs, takes its versions from postgres/guide.lock, so that no new release can break it.
# The other commands use the latest releases of the crates that the workspace lacks. To update that file, run one of
# them, and copy postgres/shop/Cargo.lock from the build directory.
#
# Requires Linux, redis-server, Python 3.11 and access to the registry. Installs PostgreSQL, curl and, for
# `faults`, PgBouncer if they are missing, with apt or from conda-forge. Exits with 77 if a server is missing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
root=$PWD
# shellcheck source=.ci/common.sh
source .ci/common.sh

part=${1:-all}
filter=("${@:2}")
if [[ ! $part =~ ^(all|sections|faults|recipes|drivers|bench)$ ]]; then
    echo "Usage: $0 [sections|faults|recipes|drivers [FILTER]] | bench [PROFILE [PAIRS [SECONDS]]]" >&2
    exit 2
fi

# has_program NAME: also looks where Debian installs PostgreSQL and PgBouncer.
has_program() {
    local folder
    for folder in /usr/lib/postgresql/*/bin /usr/sbin; do
        PATH=$PATH:$folder
    done
    command -v "$1" >/dev/null
}

# provide PROGRAM PACKAGE: root prefers apt, because the server's user may be unable to read the build directory.
provide() {
    has_program "$1" && return
    if [ "$(id -u)" -eq 0 ] && [ -z "${NO_SYSTEM_PACKAGES:-}" ] && command -v apt-get >/dev/null; then
        apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends "$2"
    fi
    has_program "$1" || conda_install "$1" "$2"
}

if ! command -v redis-server >/dev/null || ! provide initdb postgresql || ! provide curl curl; then
    echo "Install redis-server, PostgreSQL and curl."
    exit "$skipped"
fi
if [[ $part =~ all|faults ]] && ! provide pgbouncer pgbouncer; then
    echo "Install PgBouncer."
    exit "$skipped"
fi

scratch=$(mktemp -d)
redis=
# PostgreSQL refuses to run as root.
as_owner=(env -C "$scratch")
if [ "$(id -u)" -eq 0 ]; then
    chown nobody "$scratch"
    as_owner+=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups)
fi

stop_servers() {
    [ -z "$redis" ] || kill "$redis"
    [ ! -e "$scratch/data/postmaster.pid" ] || "${as_owner[@]}" pg_ctl stop --silent --pgdata data --mode immediate
    rm -rf "$scratch"
}
trap stop_servers EXIT

if ! "${as_owner[@]}" postgres --version; then
    echo "Install PostgreSQL where an ordinary user can run it."
    exit "$skipped"
fi

# Starts PostgreSQL on the first free port, and sets DATABASE_URL.
start_postgres() {
    local password port
    password=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')
    "${as_owner[@]}" tee password <<<"$password" >/dev/null
    "${as_owner[@]}" initdb --pgdata data --username bank --pwfile password --auth password --no-locale --no-sync >/dev/null
    for port in {31200..31219}; do
        if "${as_owner[@]}" pg_ctl start --silent --pgdata data --log postgres.log \
            --options "-h 127.0.0.1 -p $port -k '' -c fsync=off"; then
            export DATABASE_URL="postgres://bank:$password@127.0.0.1:$port/postgres"
            return
        fi
    done
    cat "$scratch/postgres.log" >&2
    return 1
}

start_redis() {
    redis-server --port 0 --unixsocket "$scratch/redis.sock" --save '' --dir "$scratch" >"$scratch/redis.log" &
    redis=$!
    until [ -S "$scratch/redis.sock" ]; do
        kill -0 "$redis"
        sleep 0.1
    done
    export REDIS_URL="unix://$scratch/redis.sock"
}

# The folders are kept, so that the next run reuses the build.
export CARGO_TARGET_DIR=$build/postgres/target

# new_project NAME TEST: creates a project with this test file. Standard input has the rest of its manifest.
new_project() {
    project=$build/postgres/$1
    mkdir -p "$project"
    cat - >"$project/Cargo.toml" /dev/fd/3 3<<TOML

[workspace]

[package]
name = "$1"
edition = "2024"

[[test]]
name = "$1"
path = "$root/tests/checks/postgres/$2"

[profile.dev]
debug = false
incremental = false

[patch.crates-io]
lock-runtime = { path = "$root/lock-runtime" }
TOML
    cp Cargo.lock "$project/"
}

run_tests() {
    cargo test --manifest-path "$project/Cargo.toml" --test "${project##*/}" "$@"
}

check_guide() {
    PROJECT=$project python3 -B "tests/checks/postgres/guide_$1.py" "${filter[@]}"
}

check_recipes() {
    local page=lock-runtime/docs/orders.md
    # The recipes share the guide's build, so their dependencies must be the same.
    if grep -E '^(anyhow|sqlx) = ' lock-runtime/docs/recipes.md | grep -vxFf "$project/Cargo.toml"; then
        echo "The guide and recipes.md differ in these dependencies." >&2
        return 1
    fi
    code_block 'use sqlx::' "$page" >"$project/recipe.rs"
    code_block 'CREATE TABLE refunds' "$page" >"$project/refund.sql"
    run_tests --quiet --no-run
    start_redis
    # The tests wait most of the time.
    run_tests -- --test-threads 16 "${filter[@]}"
}

# A separate project, because the drivers enable features that the guide's reader lacks.
check_drivers() {
    new_project drivers drivers.rs <<TOML
[dependencies]
deadpool-postgres = { version = "*", default-features = false }
lock-runtime = "0.1"
mysql_async = { version = "*", default-features = false, features = ["minimal-rust"] }
sea-orm = { version = "*", default-features = false }
tokio-postgres = { version = "*", default-features = false }
TOML
    run_tests --quiet -- "${filter[@]}"
}

guide_dependencies() {
    code_block '[dependencies]' lock-runtime/docs/guide.md
    # For the hand-written lock.
    [ "$part" != bench ] || grep '^redis = ' Cargo.toml
}

new_project shop main.rs < <(guide_dependencies)
[ "$part" != sections ] || cp tests/checks/postgres/guide.lock "$project/Cargo.lock"
start_postgres
if [[ $part =~ all|sections ]]; then check_guide sections; fi
if [[ $part =~ all|faults ]]; then check_guide faults; fi
if [[ $part =~ all|recipes ]]; then check_recipes; fi
if [[ $part =~ all|drivers ]]; then check_drivers; fi
if [ "$part" = bench ]; then check_guide bench; fi
