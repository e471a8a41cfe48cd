name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  fast:
    name: Python ${{ matrix.python }} on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04]
        python: ["3.11", "3.12", "3.13", "3.14"] # onnxruntime has no wheel for 3.15, which only tests/installations covers
        include:
          - {os: macos-15, python: "3.14"}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: ${{ matrix.python }}
      # With CI set, a test fails if the machine lacks an optional program.
      - run: env -u CI make test PYTHON=python3

  slower:
    uses: ./.github/workflows/make.yaml
    with:
      targets: '["types", "test-integration", "test-e2e", "test-long"]'
