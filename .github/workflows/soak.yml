name: Soak

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        task: [ci, test, soak suites, soak all --hours 3, upgrade]
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade test builds earlier releases.
          fetch-depth: 0
      - run: rustup toolchain install
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" sh -c "cargo xtask prepare && cargo xtask ${{ matrix.task }}"

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - run: cargo install --locked cargo-audit
      - run: cargo audit
