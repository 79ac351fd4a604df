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
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - name: Install the Rust toolchain
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component rustfmt,clippy --target wasm32-unknown-unknown
          rustup default "$version"
      # `.ci/run` installs these only when run as root.
      - name: Install the programs that tests need
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends mosquitto mosquitto-clients prometheus
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry
            ~/.cargo/bin/cargo-nextest
            target
          # No restore keys: cargo never deletes stale artifacts, so `target` would grow with every change.
          key: ${{ runner.os }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'plugins/Cargo.lock') }}
      - run: .ci/run
