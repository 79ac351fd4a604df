name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # Each run tries new faults. A failure prints its seed.
  SEED: ${{ github.run_number }}

jobs:
  faults:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: sim
            run: cargo xtask sim --seeds "${SEED}0..$((SEED + 1))0" --jobs 4
          - name: chaos
            run: cargo xtask chaos --minutes 20
          - name: torture
            run: |
              cargo xtask torture --minutes 20 --seed "$SEED"
              cargo xtask torture deployment --seeds "${SEED}00..$((SEED + 1))00" --jobs 4
              cargo xtask torture sessions --seeds "${SEED}00..$((SEED + 1))00" --jobs 4
              cargo xtask torture sessions --seeds "${SEED}00..$((SEED + 1))00" --jobs 4 --faults restore,power-cut,partition,move
              cargo xtask torture fleet --seeds "${SEED}00..$((SEED + 1))00" --jobs 4
              cargo xtask torture backlogs --seeds "${SEED}00..${SEED}24" --jobs 4
          - name: planted
            run: |
              for bug in forget-completed skip-spill drop-subscriptions reuse-ids; do
                cargo xtask torture sessions --plant "$bug" --faults partition,move,drop,subscribe --seeds 1..100
              done
              cargo xtask torture sessions --plant renumber --faults power-cut,move --seeds 1..200
              for bug in leak-topics drop-backlog wait-for-uplink trust-clock ignore-expiry forget-will erase-outbox \
                skip-policy wrong-scope retire-other hide-losses; do
                cargo xtask torture deployment --plant "$bug" --seeds 1..50
              done
          - name: proof
            run: cargo xtask proof crashes partition loss slow
          - name: costs
            run: |
              sudo apt-get update
              sudo apt-get install --yes --no-install-recommends valgrind
              cargo run --release -p macula-bench -- costs
          - name: nat
            run: cargo xtask nat
          - name: house
            run: cargo xtask house --minutes 30
          - name: fuzz
            run: cargo xtask fuzz --seconds 1800
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/rust
      - name: Allow routers in unprivileged namespaces
        if: matrix.name == 'nat' || matrix.name == 'house'
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends conntrack iproute2 nftables
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: ${{ matrix.run }}
      - name: Keep the logs and failing inputs
        if: failure()
        run: |
          mkdir evidence
          find "${TMPDIR:-/tmp}" -path '*/macula*' -name '*.log' -exec cp --parents {} evidence \; || true
          if [ -d target/fuzz ]; then cp -r target/fuzz evidence; fi
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: ${{ matrix.name }}
          path: evidence

  compat:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v6
        with:
          # The releases are built from their commits.
          fetch-depth: 0
      - name: Install cargo-semver-checks, which may need a newer compiler than Macula
        run: cargo install --locked cargo-semver-checks
      - uses: ./.github/actions/rust
      - run: cargo xtask compat
