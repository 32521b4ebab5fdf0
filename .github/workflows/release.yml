# Build the files of a release, and keep them as an artifact. For a tag, publish the manual.
#
# In the settings of the repository, the source of Pages must be GitHub Actions, and the environment
# github-pages must allow the tags v*.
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
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run package
        env:
          # The chart's test cluster needs cgroup v1, which hosted runners lack.
          WITHOUT_KUBERNETES: 1
      - uses: actions/upload-artifact@v7
        with:
          name: raftd
          path: dist
          if-no-files-found: error

  site:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container:
      image: buildpack-deps:bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run docs
      - uses: actions/upload-pages-artifact@v5
        with:
          path: build/site

  # Only this job can write, and it runs no code of the repository or of its dependencies.
  publish:
    if: github.ref_type == 'tag'
    needs: [package, site]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    concurrency: pages
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v5
