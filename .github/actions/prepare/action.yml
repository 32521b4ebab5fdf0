name: Prepare
description: Install the programs that .ci/run needs and Debian 12 lacks.

runs:
  using: composite
  steps:
    - uses: actions/setup-node@v7
      with:
        node-version: 26
    - uses: actions/setup-python@v7
      with:
        python-version: "3.15"
    - uses: mamba-org/setup-micromamba@v3
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    # The checkout belongs to the runner's user, and the stages run as root.
    - run: git config --system --add safe.directory '*'
      shell: bash
