name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        run: echo "suites=$(scripts/qualify names | jq -Rnc '[inputs]')" >>"$GITHUB_OUTPUT"

  qualify:
    name: ${{ matrix.suite }}
    needs: list
    runs-on: ubuntu-24.04
    # The suites need Debian's packages, and root for mounts, cgroups and network namespaces.
    container:
      image: rust:bookworm
      options: --privileged --cgroupns=host --init --volume /dev:/dev
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The suite `upgrade` builds an earlier revision.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
      # A runner has 14 GB of disk space.
      - run: make qualify SUITES=${{ matrix.suite }} AGAIN=1 OVERWRITE_GIB=2
      - name: Keep the log, and any input that failed
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.suite }}
          path: |
            target/qualify
            fuzz/artifacts
            tests/simulation/failed-seeds

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install cargo-deny --locked
      - run: cargo deny --locked check advisories
