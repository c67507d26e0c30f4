#!/usr/bin/env bash
# Runs the TLS tests with one TLS feature at a time. The ordinary tests use only ring, which takes precedence over the others.
#
#   tests/tls.sh              all three features
#   tests/tls.sh tls-native   only the named ones
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

[ $# -gt 0 ] || set -- tls-rustls-ring tls-rustls-aws-lc tls-native
for feature in "$@"; do
    echo "TLS tests with $feature" >&2
    # With most of the workspace selected, the dependencies of the ordinary tests are reused. The two other packages would enable ring.
    cargo test --locked --workspace --exclude benches --exclude tests-in-edition-2021 --no-default-features \
        --features "lock-runtime/$feature" --test tls
done
