name: release

on:
  push:
    tags: ["v*"]
  # A manual run on a branch does everything except publishing.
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
          - { machine: x86_64, target: x86_64-unknown-linux-gnu, runner: ubuntu-24.04 }
          - { machine: aarch64, target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm }
          - { machine: armv7, target: armv7-unknown-linux-gnueabihf, runner: ubuntu-24.04 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: grep -Fqx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: ./.github/actions/rust
        with:
          options: --target ${{ matrix.target }}
      - name: Install tools and update glibc to a version with downloadable sources
        run: |
          sudo apt-get update
          sudo apt-get install --yes debian-archive-keyring debootstrap libc6-dev podman runc skopeo systemd-container
      - name: Install the cross-compiler and the emulator
        if: matrix.machine == 'armv7'
        run: sudo apt-get install --yes gcc-arm-linux-gnueabihf libc6-dev-armhf-cross qemu-user
      - run: cargo xtask dist --target ${{ matrix.target }}
        env:
          DEBFULLNAME: ${{ vars.DEBFULLNAME }}
          DEBEMAIL: ${{ vars.DEBEMAIL }}
      - name: Download the glibc sources, as required by its licence
        working-directory: target/artifacts/${{ matrix.machine }}
        run: apt-get download "glibc-source=$(dpkg-deb --field macula_*.deb Built-Using | sed 's/.*= \(.*\))/\1/')"
      - name: Test the program under qemu
        if: matrix.machine == 'armv7'
        run: cargo xtask cross armv7 --binary target/artifacts/programs/macula_ctl
      - name: Test installation on a fresh Debian
        if: matrix.machine != 'armv7'
        run: sudo target/debug/xtask bare
      - name: Build the packaged crates and project templates
        if: matrix.machine != 'armv7'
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
      - name: Merge the artifacts and checksums
        run: |
          mkdir all
          # The crates, the chart and the glibc sources are in several folders.
          for folder in packages/*; do cp "$folder"/* all; done
          rm all/SHA256SUMS
          cd all && sha256sum -- * > SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --generate-notes all/*
        env:
          GH_TOKEN: ${{ github.token }}
