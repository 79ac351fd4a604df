name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    strategy:
      matrix:
        include:
          - { machine: x86_64, runner: ubuntu-24.04 }
          - { machine: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - name: The tag is the version
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: The toolchain that Cargo.toml asks for
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - run: cargo xtask dist
      - name: It installs on a bare Debian
        run: |
          sudo apt-get update
          sudo apt-get install --yes debian-archive-keyring debootstrap podman runc skopeo systemd-container
          sudo target/debug/xtask bare
      - name: The crates and new projects build
        run: cargo xtask installed
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.machine }}
          path: target/artifacts/${{ matrix.machine }}
          if-no-files-found: error

  publish:
    needs: packages
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: packages
      - name: One list of checksums
        run: |
          mkdir all
          # Both folders have the crates and the chart.
          for folder in packages/*; do cp "$folder"/* all; done
          rm all/SHA256SUMS
          cd all && sha256sum -- * > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --generate-notes all/*
        env:
          GH_TOKEN: ${{ github.token }}
