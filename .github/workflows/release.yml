name: release

on:
  push:
    tags: ["v*"]
  # On a branch, a rehearsal: all but publishing.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/ci.yml

  packages:
    strategy:
      matrix:
        include:
          - { machine: x86_64, runner: ubuntu-24.04 }
          - { machine: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - name: The tag is the version
        if: github.ref_type == 'tag'
        run: grep -Fqx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: The toolchain that Cargo.toml asks for
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - name: Tools, and the C library in the version whose source code can be downloaded
        run: |
          sudo apt-get update
          sudo apt-get install --yes debian-archive-keyring debootstrap libc6-dev podman runc skopeo systemd-container
      - run: cargo xtask dist
        env:
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - name: The source code of the C library, as its licence asks
        working-directory: target/artifacts/${{ matrix.machine }}
        run: apt-get download "glibc-source=$(dpkg-query --show --showformat "\${Version}" libc6-dev)"
      - name: It installs on a bare Debian
        run: sudo target/debug/xtask bare
      - name: The crates and new projects build
        run: cargo xtask installed
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.machine }}
          path: target/artifacts/${{ matrix.machine }}
          if-no-files-found: error

  publish:
    if: github.ref_type == 'tag'
    needs: [tests, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          path: packages
      - name: One list of checksums
        run: |
          mkdir all
          # Both folders have the crates, the chart and the source code of the C library.
          for folder in packages/*; do cp "$folder"/* all; done
          rm all/SHA256SUMS
          cd all && sha256sum -- * > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes all/*
        env:
          GH_TOKEN: ${{ github.token }}
