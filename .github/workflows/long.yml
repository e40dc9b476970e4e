# What .ci/run leaves out. Checked with actionlint. It has not run on GitHub yet.
name: Long

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  ubuntu:
    strategy:
      fail-fast: false
      matrix:
        target: [long, nat, combinations, wheel, slim, lowest, types-darwin]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests run earlier releases, from their commits
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: sudo env "PATH=$PATH" ISTHMUS_TEST_HUB=1 make tools ${{ matrix.target }}

  debian: # these targets unpack Debian's packages
    strategy:
      fail-fast: false
      matrix:
        target: [rdma, arm]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: >
          docker run --rm --volume "$PWD:/isthmus" --workdir /isthmus
          --volume "$RUNNER_TEMP/mamba:/opt/mamba:ro" python:3.14-bookworm
          sh -c 'apt-get update && PATH="$PATH:/opt/mamba/bin" make ${{ matrix.target }}'
