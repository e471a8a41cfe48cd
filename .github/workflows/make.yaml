# Runs each of some make targets on a machine of its own, as root on Debian, which the test cluster needs.
name: Make

on:
  workflow_call:
    inputs:
      targets:
        description: JSON list of the arguments for make
        type: string
        required: true

permissions:
  contents: read

jobs:
  make:
    name: ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: python:3.14-bookworm
      options: --privileged --init --cgroupns=host
      # Nodes and image builds mount overlays, which cannot lie on the container's own overlay.
      volumes: ["/mnt/cache:/cache", "/mnt/tmp:/var/tmp", "/lib/modules:/lib/modules:ro"]
    env:
      FEDCORE_CACHE: /cache
      TARGET: ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: ${{ fromJSON(inputs.targets) }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0 # the number of commits chooses a slice, and one test builds an earlier commit
      - uses: actions/setup-go@v7
        with:
          go-version-file: tests/cluster/components/tools/go.mod
          cache: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3 # installs Pythons, Kubernetes, R and SeaweedFS for the tests
      - run: git config --global safe.directory "$PWD"
      - run: echo "$TARGET" | xargs make
