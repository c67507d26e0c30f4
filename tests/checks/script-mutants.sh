#!/usr/bin/env bash
# Makes small changes to the Lua scripts, one at a time, and fails unless the tables in tests/lua/ catch each of them or
# survivors.txt excuses it. Needs Redis 7.0 or later. Installs a Lua parser for Python into the build directory.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

# This also installs Python and pip.
tests/run.sh --test lua --no-run

tree_sitter=0.27.0
grammar=0.5.0
build="$(cargo metadata --no-deps --format-version 1 --locked | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"
export PYTHONPATH="$build/tools/tree-sitter-$tree_sitter-lua-$grammar"
if ! python3 -S -c 'import tree_sitter, tree_sitter_lua' 2>/dev/null; then
    PIP_ROOT_USER_ACTION=ignore PIP_DISABLE_PIP_VERSION_CHECK=1 \
        python3 -m pip install --quiet --upgrade --target "$PYTHONPATH" "tree-sitter==$tree_sitter" "tree-sitter-lua==$grammar"
fi

exec tests/run.sh --test lua -- --include-ignored --nocapture
