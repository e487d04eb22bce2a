name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # New advisories appear even when no commit does.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: .ci/advisories

  swarm:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
      # Each run uses new seeds, and prints the ones that fail.
      - run: |
          first=$((GITHUB_RUN_NUMBER * 1000000))
          cargo run --locked --release -p covey-simulator-cli -- swarm --check-coverage --seeds "$first..$((first + 1000000))" --jobs "$(nproc)" --time 3600s

  costs:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
      - run: make check-costs

  time-bounds:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
      - run: make check-times
      # Bounds the latency that a hostile client adds for other clients.
      - if: ${{ !cancelled() }}
        run: make check-attacks

  scenarios:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
      # The traces have no public download. Each scenario that needs one appears as a warning on the summary page.
      - run: make check-scenarios ARGS=--allow-missing-traces
      - if: ${{ !cancelled() }}
        # Includes `make check-accuracy`.
        run: make figures ARGS=--check

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      # Cache entries are immutable, so each run restores the latest entry and saves a new one.
      - uses: actions/cache@v4
        with:
          path: target/fuzz/corpus
          key: corpus-${{ github.run_id }}
          restore-keys: corpus-
      - run: make fuzz MINUTES=5
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failed-inputs
          path: |
            target/fuzz/failed
            target/fuzz/*.log

  packages:
    uses: ./.github/workflows/packages.yml

  clients:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
      - run: make check-clients
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: client-logs
          path: target/clients
