name: Checks

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  lint:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: scripts/lint
        env:
          PYTHON: python

  quick-tests:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - name: Keep the files' line endings
        if: runner.os == 'Windows'
        run: git config --global core.autocrlf false
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - if: runner.os != 'Windows'
        run: scripts/test
        env:
          PYTHON: python
      # The scripts need a Unix shell and a Unix layout of the virtual environment.
      - if: runner.os == 'Windows'
        run: python -m pip install --editable ".[quick]"
      - if: runner.os == 'Windows'
        run: python -m pytest --quick -n 3 --dist worksteal
        env:
          KEYSPACE_ENGINES: embedded,node
