#!/usr/bin/env bash
# Runs the manual's recipe for database transactions against temporary PostgreSQL and Redis servers. The recipe and its
# dependencies are copied from the manual into a project outside the workspace, so that nothing else builds sqlx.
# It also checks that the transactions of the latest database drivers are recognized.
#
# Usage: tests/checks/postgres.sh [FILTER]
# Requires redis-server and access to the registry. Uses the PostgreSQL on the PATH or Debian's, and otherwise installs it
# from conda-forge. Exits with 77 if a server is missing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
root=$PWD
# shellcheck source=.ci/common.sh
source .ci/common.sh

for folder in /usr/lib/postgresql/*/bin; do
    PATH=$PATH:$folder
done
if ! command -v redis-server >/dev/null || ! conda_install initdb postgresql; then
    echo "Install redis-server and PostgreSQL."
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

# The folder is kept, so that the next run reuses the build.
project=$build/postgres
mkdir -p "$project"
cat >"$project/Cargo.toml" <<TOML
[workspace]

[package]
name = "postgres-recipe"
edition = "2024"

[[test]]
name = "recipe"
path = "$root/tests/checks/postgres/main.rs"

[profile.dev]
debug = false
incremental = false

[dependencies]
deadpool-postgres = { version = "*", default-features = false }
lock-runtime = { path = "$root/lock-runtime" }
mysql_async = { version = "*", default-features = false, features = ["minimal-rust"] }
sea-orm = { version = "*", default-features = false }
tokio-postgres = { version = "*", default-features = false }
tokio = { version = "1", features = ["io-util", "macros", "net", "sync", "time"] }
$(grep -E '^(anyhow|sqlx) = ' lock-runtime/docs/recipes.md)
TOML
cp Cargo.lock "$project/"
awk '/^```/ { if (code ~ /use sqlx::/) printf "%s", code; code = ""; next } { code = code $0 "\n" }' \
    lock-runtime/docs/orders.md >"$project/recipe.rs"

run_tests() {
    cargo test --manifest-path "$project/Cargo.toml" --target-dir "$project/target" "$@"
}

run_tests --quiet --no-run
start_postgres
start_redis
# The tests wait most of the time.
run_tests -- --test-threads 16 "$@"
