name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories can appear even when nothing is pushed.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    name: ${{ matrix.command }}
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # The scripts install Debian packages, and the tests create network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/run lint
          - .ci/run tests
          - .ci/run lab simulation
          - .ci/run runtimes stores command_tests
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: rustup component add clippy rustfmt
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: ${{ matrix.command }}

  # Runs the README's `cargo test` on a default checkout, as a new user would. The CLI's tests need Linux.
  other-systems:
    name: tests on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v7
      - run: cargo test
      - run: cargo lab
      - run: cargo check --locked -p quorate-cli --all-features

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --workspace
          command: check advisories
