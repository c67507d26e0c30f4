#!/usr/bin/env bash
# Runs the manual's queue recipe on Redis with RabbitMQ, NATS JetStream and librdkafka's mock Kafka cluster. The services are
# copied from an example and the manual into a project outside the workspace, so that nothing else builds the brokers' clients.
#
# Usage: tests/checks/brokers.sh [TEST_ARGUMENT...], such as kafka or --show-output
# Requires redis-server, make, a C++ compiler, Python, micromamba and access to the registry. Installs RabbitMQ from
# conda-forge into the build directory, and NATS from Debian unless it is on the PATH. Exits with 77 if a program is missing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
root=$PWD
# shellcheck source=.ci/common.sh
source .ci/common.sh

sources=$root/tests/checks/brokers
manual=lock-runtime/docs
# These folders are kept, so that the next run reuses the programs and the build.
tools=$build/tools/brokers
project=$build/brokers

scratch=$(mktemp -d)
servers=()
stop_servers() {
    local server
    for server in "${servers[@]}"; do
        kill "$server" 2>/dev/null || true
        wait "$server" || true
    done
    rm -rf "$scratch"
}
trap stop_servers EXIT

require() {
    if ! command -v "$1" >/dev/null; then
        echo "Install ${2:-$1}."
        exit "$skipped"
    fi
}

# Ignores the system's packages: RabbitMQ 3 has no default delivery limit.
install_rabbitmq() {
    [ ! -e "$tools/conda/installed" ] || return 0
    require micromamba
    micromamba create --quiet --yes --prefix "$tools/conda" --override-channels -c conda-forge rabbitmq-server=4.2
    touch "$tools/conda/installed"
}

# Only unpacks the package, which needs no root and starts no system service.
install_nats() {
    PATH=$PATH:$tools/nats/usr/sbin
    ! command -v nats-server >/dev/null || return 0
    require apt-get nats-server
    mkdir -p "$scratch/lists/partial" "$scratch/download"
    # As root, apt downloads as an unprivileged user.
    if [ "$(id -u)" -eq 0 ]; then
        chmod o+x "$scratch"
        chown _apt "$scratch/download"
    fi
    local apt=(apt-get -qq -o "Dir::State::Lists=$scratch/lists" -o "Dir::Cache=$scratch")
    "${apt[@]}" update
    env -C "$scratch/download" "${apt[@]}" download nats-server
    dpkg-deb --extract "$scratch"/download/nats-server_*.deb "$tools/nats"
}

write_manifest() {
    cat >"$project/Cargo.toml" <<TOML
[workspace]

[package]
name = "queue-recipe"
edition = "2024"

[[test]]
name = "recipe"
path = "$sources/main.rs"

[profile.dev]
debug = false
incremental = false

[dependencies]
async-nats = { version = "0.53", default-features = false, features = ["jetstream", "ring"] }
axum = "0.8"
lapin = { version = "4", default-features = false, features = ["tokio"] }
lock-runtime = { path = "$root/lock-runtime", features = ["axum"] }
rdkafka = { version = "0.40", default-features = false, features = ["tokio"] }
thiserror = "2"
tokio = { version = "1", features = ["macros", "rt-multi-thread", "signal", "sync", "time"] }
tracing-subscriber = "0.3"
$(grep -E '^(anyhow|futures-util|tokio-util|tower-http) = ' "$manual/recipes.md")

[dev-dependencies]
tests = { path = "$root/tests", default-features = false }
TOML
    cp Cargo.lock "$project/"
}

# edit FILE SCRIPT: changes a service's file with sed, and fails if the script no longer applies.
edit() {
    local file=$project/src/bin/$1
    sed "$2" "$file" >"$scratch/edited"
    if cmp -s "$scratch/edited" "$file"; then
        echo "'$2' does not change $1." >&2
        return 1
    fi
    cp "$scratch/edited" "$file"
}

subscribe='let mut queue = shop::Queue::subscribe().await?;'

# write_service NAME: follows "Running beside a web server", with the client that the name starts with. Only the
# address and the visibility of the recipes' functions change.
write_service() {
    local folder=$project/src/bin/$1
    mkdir -p "$folder"
    cp "$sources/shop.rs" "$folder/"
    cp "$sources/clients/${1%%-*}.rs" "$folder/client.rs"
    {
        echo 'mod client; mod shop; use {consumer::consume, leader::run_node};'
        echo 'mod consumer { use crate::shop::{Message, Queue, ship};'
        code_block 'fn consume' "$manual/consumers.md"
        echo '} mod leader { use crate::shop::Node;'
        code_block 'fn run_node' "$manual/consumers.md"
        echo '}'
        sed -e '/^\/\/!/d' -e '/let listener = /q' examples/web_service.rs
        echo "let node = shop::Node; $subscribe"
        code_block 'axum::serve' "$manual/consumers.md"
        echo '}'
    } >"$folder/main.rs"
    edit "$1/main.rs" 's/^async fn consume/pub &/; s/^async fn run_node/pub &/'
    edit "$1/main.rs" 's/127.0.0.1:3000/127.0.0.1:0/'
}

write_services() {
    local name
    rm -rf "$project/src"
    for name in kafka{,-without-seek,-with-auto-commit} nats{,-with-default-batch} rabbitmq{,-subscribing-first}; do
        write_service "$name"
    done
    # The negative controls.
    edit kafka-without-seek/client.rs 's/consumer\.seek\((.*)\)?/let _ = (consumer, \1)/'
    edit kafka-with-auto-commit/client.rs '/"enable.auto.commit"/d'
    edit nats-with-default-batch/client.rs 's/\.max_messages_per_batch(1)//'
    edit rabbitmq-subscribing-first/main.rs "s/$subscribe//; s/^async fn main.*/& $subscribe/"
}

# serve PORT COMMAND...: starts a server, and waits until it listens. The servers stop in reverse order.
serve() {
    local port=$1 deadline=$((SECONDS + 180))
    shift
    "$@" >>"$scratch/servers.log" 2>&1 &
    servers=("$!" "${servers[@]}")
    until (: <>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do
        if ! kill -0 "${servers[0]}" || [ "$SECONDS" -gt "$deadline" ]; then
            cat "$scratch/servers.log" >&2
            return 1
        fi
        sleep 0.2
    done
}

# Starts RabbitMQ, and sets AMQP_URL. The tests share it because it starts slowly. Only the restart test starts its own.
start_rabbitmq() {
    local amqp distribution
    read -r amqp ERL_EPMD_PORT distribution < <(python3 -c 'import socket
print(*(s.getsockname()[1] for s in [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]))')
    export ERL_EPMD_PORT RABBITMQ_PROGRAMS=$tools/conda/bin RABBITMQ_SCRIPT=$sources/rabbitmq.sh
    # Erlang would otherwise start its port mapper as a daemon, which outlives the check.
    serve "$ERL_EPMD_PORT" env "PATH=$RABBITMQ_PROGRAMS:$PATH" ERL_EPMD_ADDRESS=127.0.0.1 epmd
    serve "$amqp" "$RABBITMQ_SCRIPT" "$scratch" "$amqp" "$distribution"
    export AMQP_URL="amqp://127.0.0.1:$amqp/%2f"
}

for program in "${REDIS_SERVER_BIN:-redis-server}" make c++ python3; do
    require "$program"
done
mkdir -p "$tools" "$project"
install_rabbitmq
install_nats
write_manifest
write_services

options=(--manifest-path "$project/Cargo.toml" --target-dir "$project/target")
rustfmt --check --edition 2024 "$sources"/{main,shop,clients/*}.rs
CARGO_BUILD_WARNINGS=deny cargo clippy --quiet "${options[@]}" --bins --test recipe
cargo test --quiet "${options[@]}" --test recipe --no-run
start_rabbitmq
# The tests wait most of the time.
RUST_TEST_THREADS=${RUST_TEST_THREADS:-8} cargo test "${options[@]}" --test recipe -- "$@"
