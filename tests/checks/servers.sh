#!/usr/bin/env bash
# Runs the tests against several versions of Redis and Valkey, and against Kvrocks.
#
#   tests/checks/servers.sh                    every server, every test that uses a server
#   tests/checks/servers.sh --fast             only the tests that depend on the server version
#   tests/checks/servers.sh --whole            every test, like tests/run.sh
#   tests/checks/servers.sh --at-once 3        test three servers concurrently
#   tests/checks/servers.sh redis-6.2 ...      only these servers; a repeated name is tested again
#   tests/checks/servers.sh ... -- quorum wire only tests whose names contain one of these words
#
# redis-7.0 is the redis-server on the PATH (7.0 on Debian 12), which the TLS tests always use. The other servers are
# installed from conda-forge into the build directory. Needs Linux on x86-64 and micromamba.
#
# Kvrocks lacks much of what the other tests need, so it always runs tests/lock/connections/kvrocks.rs and nothing else.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

declare -A conda_packages=(
    [redis-6.2]=redis-server=6.2.6
    [redis-7.4]=redis-server=7.4.7
    [redis-8.8]=redis-server=8.8.0
    [valkey-9.0]=valkey-server=9.0.3
    [valkey-9.1]=valkey-server=9.1.0
    [kvrocks]=kvrocks=2.14.0
)
all="redis-6.2 redis-7.0 redis-7.4 redis-8.8 valkey-9.0 valkey-9.1 kvrocks"
# These tests cover every command that the runtime sends, its replies and the ACL rules.
fast=(conformance wire own_reply wait_queue native_release tracking_table cut_characters acl harness:: tables::)

names="" words=() at_once=1 tests=(tests/run.sh --exclude model)
for target in api connections contention lifecycle modes outages safety topologies integration lua; do
    tests+=(--test "$target")
done
while [ $# -gt 0 ]; do
    case $1 in
        --fast) words=("${fast[@]}") ;;
        --whole) tests=(tests/run.sh) ;;
        --at-once)
            [[ ${2:-} =~ ^[1-9][0-9]*$ ]] || { echo "--at-once takes a number" >&2; exit 2; }
            at_once=$2
            shift
            ;;
        --)
            words=("${@:2}")
            break
            ;;
        *)
            [[ " $all " == *" $1 "* ]] || { echo "Unknown server $1. Choose from: $all" >&2; exit 2; }
            names+=" $1"
            ;;
    esac
    shift
done

build="$(cargo metadata --no-deps --format-version 1 --locked | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"
folder="$build/servers"
mkdir -p "$folder"

# Prints the path of a server's executable and installs it if necessary. `set -e` does not apply here, because the caller
# tests the exit status.
program() {
    if [ "$1" = redis-7.0 ]; then
        command -v redis-server
        return
    fi
    local package=${conda_packages[$1]}
    local prefix="$folder/${package/=/-}"
    local executable="$prefix/bin/${package%=*}"
    if [ ! -x "$executable" ]; then
        if ! command -v micromamba >/dev/null; then
            echo "$1 comes from conda-forge: install micromamba and run this again." >&2
            return 1
        fi
        micromamba create --quiet --yes --prefix "$prefix" --override-channels -c conda-forge "$package" >&2 || return
    fi
    echo "$executable"
}

# Prints the machine's mean load average from now until the given process exits.
load_during() {
    while cat /proc/loadavg && kill -0 "$1" 2>/dev/null; do sleep 1; done | awk '{ sum += $1 } END { printf "%.0f", sum / NR }'
}

# run NAME SERVER FILE: writes the test output to FILE.log and the summary row to FILE.row.
run() {
    local began=$SECONDS status=0 skip=() filters=("${words[@]}") version load counts
    version="$("$2" --version | sed 's/ sha=.*//; s/ server v=/ /; s/ (commit.*//; s/kvrocks version/Kvrocks/')"
    [ "$1" != kvrocks ] || filters=(kvrocks::)
    echo "== $1: $version, in $3.log" >&2
    if [ "$version" = "Redis 6.2.6" ]; then
        # After CLUSTER FAILOVER, this version leaves the old primary's clients paused for 10 s, which delays the wake-up
        # that this test measures. conda-forge has no later 6.2 release.
        skip=(--skip woken_after_a_graceful_failover)
        echo "   skipping ${skip[1]}: $version pauses clients after CLUSTER FAILOVER" >&2
    fi
    REDIS_SERVER_BIN="$2" REDIS_TLS_SERVER_BIN=redis-server "${tests[@]}" --no-fail-fast -- "${filters[@]}" "${skip[@]}" >"$3.log" 2>&1 &
    load="$(load_during $!)"
    wait $! || status=$?
    counts="$(awk '/^test result:/ { passed += $4; failed += $6 } END { print passed + 0, "|", failed + 0 }' "$3.log")"
    # A filter that matches no test is an error.
    [[ $counts != "0 |"* ]] || status=1
    sed -n '/^failures:$/,/^test result/p; /^error/p' "$3.log" >&2
    echo "| $1 | $version | $counts | $((SECONDS - began)) | $load |" >"$3.row"
    return "$status"
}

"${tests[@]}" --no-run

results="$(mktemp -d "$folder/results.XXXXXX")"
rows=()
# Ctrl-C does not reach background jobs, so each run gets a process group that is killed when this script exits.
set -m
stop_jobs() {
    for job in $(jobs -pr); do kill -- "-$job"; done
}
trap stop_jobs EXIT
for name in ${names:-$all}; do
    file="$results/${#rows[@]}-$name"
    rows+=("$file.row")
    if ! server="$(program "$name")"; then
        echo "| $name | installation failed | | | | |" | tee "$results/failed" >"$file.row"
        continue
    fi
    while [ "$(jobs -pr | wc -l)" -ge "$at_once" ]; do wait -n || true; done
    { run "$name" "$server" "$file" || touch "$results/failed"; } </dev/null &
done
wait
printf '| server | version | passed | failed | seconds | load |\n|---|---|---|---|---|---|\n'
cat "${rows[@]}"
[ ! -e "$results/failed" ]
