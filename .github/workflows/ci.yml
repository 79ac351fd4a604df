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
      - uses: ./.github/actions/rust
        with:
          options: --component rustfmt,clippy --target wasm32-unknown-unknown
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

  book:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - run: cargo +stable install --locked mdbook@0.5.2
      - run: mdbook build docs

  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - name: Install cargo-nextest and the programs that tests need
        run: |
          cargo +stable install --locked cargo-nextest
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends mosquitto mosquitto-clients prometheus
      # This also builds the examples, which some tests run.
      - run: cargo test --workspace --locked --no-run
      - run: cargo nextest run --workspace --locked --no-fail-fast --run-ignored all -- --skip needs_root

  armv7:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
        with:
          options: --target armv7-unknown-linux-gnueabihf
      - name: Install the cross-compiler and the emulator
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends gcc-arm-linux-gnueabihf libc6-dev-armhf-cross qemu-user
      - run: cargo xtask cross armv7
      - name: Run the unit tests of the code that handles file sizes and offsets
        run: >-
          cargo test --locked --target armv7-unknown-linux-gnueabihf --lib
          --package macula-storage --package macula-stream --package macula-config
        env:
          CARGO_TARGET_ARMV7_UNKNOWN_LINUX_GNUEABIHF_LINKER: arm-linux-gnueabihf-gcc
          CARGO_TARGET_ARMV7_UNKNOWN_LINUX_GNUEABIHF_RUNNER: qemu-arm -L /usr/arm-linux-gnueabihf

  desktop:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    env:
      # The excluded packages are tools for Linux.
      PACKAGES: --workspace --exclude macula-bench --exclude macula-torture --exclude macula-simulated-os --exclude macula-fuzz --exclude xtask
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - run: cargo run --locked -- --version
      - run: cargo +stable install --locked cargo-nextest
      # This also builds the examples, which some tests run.
      - run: cargo test --locked --no-run ${{ env.PACKAGES }}
      - run: cargo nextest run --locked --no-fail-fast ${{ env.PACKAGES }}
      - name: Run the examples in the documentation
        if: ${{ !cancelled() }}
        run: cargo test --locked --doc --package macula

  image:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { platform: linux/amd64, runner: ubuntu-24.04 }
          - { platform: linux/arm64, runner: ubuntu-24.04-arm }
          - { platform: linux/arm/v7, runner: ubuntu-24.04 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    env:
      DOCKER_DEFAULT_PLATFORM: ${{ matrix.platform }}
      COMPOSE_FILE: xtask/dist/compose.yaml
      MACULA_VERSION: dev
    steps:
      - uses: actions/checkout@v6
      - name: Install the emulator
        if: matrix.platform == 'linux/arm/v7'
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends qemu-user-static
      - run: docker build --build-arg QUICK=1 --tag macula/macula:dev .
      - name: Run three containers, and check that their data survives them
        run: |
          docker compose up --wait
          docker compose exec one /macula_ctl log append orders first
          docker compose stop
          test "$(docker compose ps --all --format '{{.ExitCode}}' | sort --unique)" = 0
          docker compose down
          docker compose up --wait
          docker compose exec two /macula_ctl log read orders | grep first
      - run: docker compose logs
        if: failure()
