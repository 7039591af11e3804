# Runs the checks that are too slow for every commit, and the comparison with other systems.
name: Nightly

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    # The script installs Debian packages, and the chaos test creates network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: rustup component add clippy rustfmt
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run full
      - run: .ci/bench compare

  # This job has never run, and neither has .ci/pods on kind.
  pods:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: docker build --file examples/rooms/Containerfile --tag registry.example.com/rooms:0.4.0 .
      - run: docker build --file deploy/Containerfile --tag registry.example.com/quorate:0.4.0 .
      - uses: helm/kind-action@v1
        with:
          cluster_name: kind
          config: .ci/kind.yaml
      - run: kind load docker-image registry.example.com/rooms:0.4.0 registry.example.com/quorate:0.3.0
      # kind waits only for its control plane.
      - run: kubectl --context kind-kind wait nodes --all --for=condition=Ready --timeout=5m
      - run: .ci/pods --context kind-kind
