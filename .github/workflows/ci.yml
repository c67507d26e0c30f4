name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-26.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      # The expected compiler messages and the lints depend on the Rust version.
      - uses: ./.github/actions/rust
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: .ci/run

  # Runs the README's test command with the compiler that a new contributor has.
  stable:
    runs-on: ubuntu-26.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install stable --profile minimal --component rust-src --no-self-update
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - run: tests/run.sh
        env:
          RUSTUP_TOOLCHAIN: stable

  # Compares the public API with the latest release, which is a commit in the history.
  semver:
    runs-on: ubuntu-26.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      # cargo-semver-checks reads the rustdoc output of only some Rust versions.
      - uses: ./.github/actions/rust
      - run: .ci/long semver

  # Runs the tests that need no Redis server, and starts the command.
  unit-tests:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/rust
      - run: cargo test --locked -p lock-macros -p lock-runtime --lib
      - run: cargo run --locked -p lock-runtime --features actix,axum,cli,metrics,metrics-0_25,tls-native,tonic -- --version
