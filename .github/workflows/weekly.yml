name: Weekly checks

# These are too slow for each pull request. GitHub sets CI, so a skipped step fails.
on:
  schedule:
    - cron: "43 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  rolling-and-shuttle:
    runs-on: ubuntu-26.04
    timeout-minutes: 90
    steps:
      # `rolling` builds the latest release from the history.
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: ./.github/actions/rust
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends redis-server
      - run: .ci/long rolling shuttle
