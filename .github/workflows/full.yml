name: Full checks

on:
  schedule:
    - cron: "43 2 * * 0"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  checks:
    strategy:
      fail-fast: false
      matrix:
        command: [.ci/run, just test-full]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # The tests need Debian's packages, and root with the right to create namespaces.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install what the checks need
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          .ci/install full
          echo "$PWD/target/tools/bin" >>"$GITHUB_PATH"
      - run: ${{ matrix.command }}
        env:
          # The caches of incremental builds would fill the runner's disk.
          CARGO_INCREMENTAL: "0"
