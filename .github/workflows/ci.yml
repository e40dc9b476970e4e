# Checked with actionlint. It has not run on GitHub yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests run earlier releases, from their commits
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - name: .ci/run, as root for network namespaces and tasks' accounts
        run: sudo env "PATH=$PATH" .ci/run

  first-command:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: pip install ./slim
      - name: The README's first command
        shell: bash
        run: grep -m 1 '^mesh run ' README.md | bash | grep blue
      - run: mesh doctor
        if: ${{ !cancelled() }}
      - run: mesh down
      - run: mesh demo </dev/null
