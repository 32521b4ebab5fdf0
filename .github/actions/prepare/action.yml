name: Prepare
description: Install what the stages of .ci/run need, but cannot install from Debian 12.

runs:
  using: composite
  steps:
    - uses: actions/setup-node@v5
      with:
        node-version: 20
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    # The checkout belongs to the runner's user, and the stages run as root.
    - run: git config --system --add safe.directory '*'
      shell: bash
