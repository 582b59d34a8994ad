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
  test:
    name: Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the test of upgrades unpacks the commit of a release
          persist-credentials: false
      - uses: actions/setup-python@v5
        id: python
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Allow the namespaces in which tests build their networks
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Run the demo
        run: scripts/demo
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
      - name: Run the tests
        run: .ci/run
        env:
          PYTHON: ${{ steps.python.outputs.python-path }}
      - name: Keep the logs of failed tests
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.python }}
          path: build/failed-tests
          if-no-files-found: ignore
