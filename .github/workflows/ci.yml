name: CI

on:
  push:
    branches: [main]
  pull_request:
  # An advisory can appear while the code stays the same, and new seeds can find a fault in it.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    # The tests need Debian 12 and root, with loop devices, FUSE, io_uring and network namespaces.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      volumes:
        - /dev:/dev
        # The tests' disks are files in /tmp, which must be a real file system and not an overlay.
        - /mnt:/tmp
    steps:
      - run: chmod 1777 /tmp
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: Swatinem/rust-cache@v2
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'
        run: cargo xtask test --search --with unit-long --with sim --with races --with sim-checksums --with sim-sites
      # A full disk fails many tests at once.
      - if: failure()
        run: df -h . /tmp

  # Each of these takes up to two hours, so they run side by side.
  simulations:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        step: [sim-table, sim-cluster, sim-planted, sim-thin]
    steps:
      - uses: actions/checkout@v4
      - run: cargo xtask test --search --only ${{ matrix.step }}

  # The gate runs neither rustdoc nor actionlint, and does not compile the programs of the simulations and the fuzzer.
  lints:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: cargo xtask test --only doc --only clippy --only workflows

  dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny
      - run: cargo deny --locked check advisories bans licenses sources
