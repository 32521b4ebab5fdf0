# Build the files of a release, and keep them as an artifact. Nothing is published.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run package
        env:
          # The chart's test cluster needs cgroup v1, which hosted runners lack.
          WITHOUT_KUBERNETES: 1
      - uses: actions/upload-artifact@v4
        with:
          name: raftd
          path: dist
          if-no-files-found: error
