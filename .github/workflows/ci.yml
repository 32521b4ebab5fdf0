name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    # The stages install Debian packages, and create namespaces and mounts.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init --shm-size 8g
    strategy:
      fail-fast: false
      matrix:
        # The default and the wide stages of .ci/run.
        stage:
          - image
          - style
          - docs
          - web
          - readme
          - sim
          - extended
          - nodejs
          - load
          - timed
          - performance
          - fuzzing
          - compatibility
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # the tests read released versions from the history
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run ${{ matrix.stage }}

  macos:
    name: Quick start on macOS
    runs-on: macos-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: python3 -m tests.documents.quick_start serve twistd serve
