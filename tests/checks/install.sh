#!/usr/bin/env bash
# Installs the crate as the README says, outside the checkout, and runs its program and the example `web_service` on a temporary Redis server:
#
# - from a git URL, in an existing project whose lock file has older versions of shared dependencies;
# - from the packages that would be published.
#
# Then copies each example into a package that has only the crates listed in examples/README.md, and runs it.
#
# All use the working tree, including uncommitted changes. Requires git, curl, redis-server and access to the registry.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
root=$PWD

build="$(cargo metadata --no-deps --format-version 1 --locked | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"
# The projects share one target directory, which is kept for the next run.
export CARGO_TARGET_DIR="$build/install" CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0

scratch=$(mktemp -d)
server=
service=
trap '[ -z "$server" ] || kill "$server"; [ -z "$service" ] || kill "$service"; rm -rf "$scratch"' EXIT

fail() {
    echo "$1" >&2
    exit 1
}

# Starts a server and sets `server` and `port`. The server's own log shows whether the port was free.
start_redis() {
    for port in {31000..31019}; do
        : >"$scratch/redis.log"
        redis-server --bind 127.0.0.1 --port "$port" --save '' --dir "$scratch" >>"$scratch/redis.log" &
        server=$!
        while kill -0 "$server" 2>/dev/null; do
            if grep -q 'Ready to accept' "$scratch/redis.log"; then
                return
            fi
            sleep 0.1
        done
        server=
    done
    fail "redis-server did not start: $(cat "$scratch/redis.log")"
}

# readme_block LANGUAGE: prints the README's first code block in that language.
readme_block() {
    awk -v language="$1" '
        /^```/ { is_wanted = index($0, "```" language) == 1 && ++seen == 1; next }
        is_wanted' "$root/README.md"
}

# crates_of TEXT: prints the dependencies in the row of the examples' table that contains the text.
crates_of() {
    grep -F "| $1" "$root/examples/README.md" | cut -d '|' -f 4 | tr '`' '\n' | grep ' = ' ||
        fail "examples/README.md has no row for $1."
}

# new_project NAME: creates a project with both programs and no dependencies, and enters it.
new_project() {
    mkdir -p "$scratch/$1/src/bin"
    cd "$scratch/$1"
    printf '[package]\nname = "%s"\nedition = "2024"\n\n' "$1" >Cargo.toml
    readme_block rust | sed "s/127.0.0.1:6379/127.0.0.1:$port/" >"src/bin/$1-opening.rs"
    cp "$root/examples/web_service.rs" src/main.rs
}

run_example() {
    local output
    cargo build --quiet --bin "${PWD##*/}-opening"
    output=$("$CARGO_TARGET_DIR/debug/${PWD##*/}-opening")
    grep -qx "syncing order 123" <<<"$output" || fail "The opening program printed: $output"

    # The web service's dependencies replace those of the opening program.
    {
        sed '/^\[patch/,$d' Cargo.toml | grep -vxFf <(readme_block toml | grep ' = ')
        crates_of "Every example"
        crates_of "[\`web_service\`]"
        sed -n '/^\[patch/,$p' Cargo.toml
    } >Cargo.toml.new
    mv Cargo.toml.new Cargo.toml
    cargo build --quiet --bin "${PWD##*/}"
    REDIS_URL="redis://127.0.0.1:$port" ADDRESS="127.0.0.1:$((port + 100))" "$CARGO_TARGET_DIR/debug/${PWD##*/}" &
    service=$!
    output=$(curl --silent --noproxy '*' --retry 10 --retry-connrefused --retry-delay 1 -X POST "127.0.0.1:$((port + 100))/orders/123/pay")
    kill "$service"
    wait "$service" || true
    service=
    [ "$output" = paid ] || fail "The example responded with: $output"
}

from_git() {
    # A fixed path, because Cargo keeps a copy of the repository for each URL.
    local repository=$CARGO_TARGET_DIR/repository
    rm -rf "$repository"
    git init --quiet "$repository"
    git --git-dir "$repository/.git" --work-tree "$root" add --all
    git -C "$repository" -c user.name=test -c user.email=test@example.com -c commit.gpgsign=false \
        commit --quiet --message "Copy the working tree"

    new_project from-git
    printf '[dependencies]\nredis = { version = "0.27", default-features = false }\n' >>Cargo.toml
    cargo generate-lockfile --quiet
    cargo update --quiet combine --precise 4.6.7
    readme_block toml | sed -e '/^\[dependencies\]/d' -e "s|git = \"[^\"]*\"|git = \"file://$repository\"|" >>Cargo.toml
    run_example
    grep -qF "source = \"git+file://$repository#" Cargo.lock || fail "The crate did not come from the git URL."
}

from_packages() {
    local package
    rm -rf "$CARGO_TARGET_DIR/package"
    cargo package --quiet --manifest-path "$root/Cargo.toml" -p lock-macros -p lock-runtime --locked --allow-dirty --no-verify

    new_project from-packages
    readme_block toml | sed '/git = /d' >>Cargo.toml
    for package in lock-macros lock-runtime; do
        mkdir "$scratch/$package"
        tar -x -m -f "$CARGO_TARGET_DIR/package/$package"-*.crate -C "$scratch/$package" --strip-components 1
        echo "$package = { path = \"../$package\" }" >>Cargo.toml
    done
    run_example
}

# Uses the packages that `from_packages` has unpacked. The copies form one workspace, so that their dependencies are built once.
copied_examples() {
    local file name
    mkdir "$scratch/examples"
    cd "$scratch/examples"
    printf '[workspace]\nresolver = "3"\nmembers = ["copies/*"]\n\n' >Cargo.toml
    sed -n '/^\[patch/,$p' ../from-packages/Cargo.toml >>Cargo.toml
    for file in "$root"/examples/*.rs "$root"/examples/*/main.rs; do
        name=$(basename "${file%/main.rs}" .rs)
        mkdir -p "copies/$name/src"
        case $file in
            */main.rs) cp -R "$root/examples/$name/." "copies/$name/src" ;;
            *) cp "$file" "copies/$name/src/main.rs" ;;
        esac
        {
            printf '[package]\nname = "%s"\nedition = "2024"\n\n[dependencies]\n' "$name"
            crates_of "Every example"
            crates_of "[\`$name\`]"
        } >"copies/$name/Cargo.toml"
    done
    # This also finds a crate that a row lists but its example does not use.
    CARGO_BUILD_WARNINGS=deny cargo build --quiet
    for name in copies/*; do
        # The workspace has combined the features of all copies, which would hide one that a row lacks.
        cargo check --quiet -p "${name##*/}"
        # This one serves until it is stopped, so `run_example` has run it.
        [ "$name" != copies/web_service ] || continue
        file=$CARGO_TARGET_DIR/debug/${name##*/}
        env -u REDIS_URL "$file" >log 2>&1 || fail "$name failed in memory: $(cat log)"
        # The second run finds any keys that the first has left.
        for _ in 1 2; do
            REDIS_URL="redis://127.0.0.1:$port" "$file" >log 2>&1 || fail "$name failed on Redis: $(cat log)"
        done
    done
}

start_redis
from_git
echo "Both programs run from a git URL."
from_packages
echo "Both programs run from the packages."
copied_examples
echo "A copy of each other example runs in memory and on Redis."
