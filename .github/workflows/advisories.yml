name: Security advisories

# Advisories appear independently of this repository, so they are checked daily and do not block pull requests.
on:
  schedule:
    - cron: "17 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-26.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/rust
      - run: cargo install --locked --version '^0.22' cargo-deny
      - run: cargo deny --locked --workspace check advisories
