name: ci

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    # On two cores, the steps take 45 minutes, after the build of cargo-nextest.
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - name: The toolchain that Cargo.toml asks for
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component rustfmt,clippy
          rustup default "$version"
      # `.ci/run` installs it only as root, and the tests that need it pass without it.
      - name: Another broker for MQTT
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends mosquitto mosquitto-clients
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            ~/.cargo/bin/cargo-nextest
            target
          # No older cache takes its place: cargo deletes nothing, so `target` would grow with each change.
          key: ${{ runner.os }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}
      - run: .ci/run
