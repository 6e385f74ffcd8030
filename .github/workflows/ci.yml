# Calls the `make` targets of .ci/run, in two jobs that run side by side.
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
  checks:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: make lint
      - run: make docs
      - name: Keep the built manual, with its references of the API and the commands
        uses: actions/upload-artifact@v4
        with:
          name: manual
          path: site
      - run: make e2e
      - run: make installed

  tests:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # .ci/install names Debian's packages. The tests create network namespaces, and
      # need an init process that reaps the processes which they kill.
      image: python:3.14-bookworm
      options: --privileged --init --shm-size=4g
    steps:
      - uses: actions/checkout@v4
      - name: Let git read a checkout that the container's user does not own
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install the programs that the tests use
        run: |
          .ci/install "$RUNNER_TEMP/programs"
          echo "$RUNNER_TEMP/programs/bin" >> "$GITHUB_PATH"
      - run: make test ARGS=--check-types
      - run: make test-all ARGS="-m 'slow or requires'"
      - name: Check that the tests with torch were not skipped
        run: .venv-peers/bin/python -c 'import torch'
