name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # `make check` lints the files that were added after the first release.
          fetch-depth: 0
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - name: Install Rust
        run: |
          rustup toolchain install stable --profile minimal --component clippy,rustfmt
          rustup default stable
      - uses: Swatinem/rust-cache@v2
      # Without cargo-deny, `make check` skips the license check.
      - name: Install cargo-deny
        run: command -v cargo-deny || cargo install cargo-deny --locked
      # The tests of full and hung disks, memory limits and network namespaces need root.
      - name: Run checks and tests
        run: sudo --preserve-env env "HOME=$HOME" "PATH=$PATH" .ci/run
      - name: Hand the build back for caching
        run: sudo chown -R "$USER" target "$HOME/.cargo"
