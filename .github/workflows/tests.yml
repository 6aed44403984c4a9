name: Tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  make:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        target: [check, docs, test, test-integration, test-flower]
        python: ["3.14"]
        include:
          - {target: test, python: "3.13"}
          - {target: test-elastic, python: "3.13"}
          - {target: test-bounds, python: "3.13"}
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make ${{ matrix.target }} PYTHON=python${{ matrix.python }}
