name: Set up
description: Installs the toolchains. The targets of the Makefile install their other tools.
runs:
  using: composite
  steps:
    # Pin the minimum supported Rust version, because lints and instruction counts depend on the compiler.
    - shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml).0
        rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
        rustup default "$version"
    - uses: actions/setup-node@v4
      with:
        node-version: 22
    - uses: actions/setup-python@v5
      with:
        python-version: "3.11"
