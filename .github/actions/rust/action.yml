name: Install Rust
description: Installs a Rust toolchain and makes it the default

inputs:
  version:
    description: Version of Rust. The default is the `rust-version` of the workspace
    default: ""
  options:
    description: Further arguments of `rustup toolchain install`, such as components and targets
    default: ""

runs:
  using: composite
  steps:
    - shell: bash
      env:
        VERSION: ${{ inputs.version }}
        OPTIONS: ${{ inputs.options }}
      run: |
        version=${VERSION:-$(sed -n 's/^rust-version = "\(.*\)".*$/\1/p' Cargo.toml)}
        # shellcheck disable=SC2086
        rustup toolchain install "$version" --no-self-update --profile minimal $OPTIONS
        rustup default "$version"
        echo CARGO_INCREMENTAL=0 >>"$GITHUB_ENV"
