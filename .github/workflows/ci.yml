name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: ${{ matrix.command }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # test-root creates network namespaces and boots systemd, which takes a privileged container.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
    strategy:
      fail-fast: false
      matrix:
        # Every change gets .ci/run. The slow targets run every night, and on request.
        command: >-
          ${{ fromJSON(contains(fromJSON('["push", "pull_request"]'), github.event_name)
          && '[".ci/run"]'
          || '["make deps test-long", "make mutants", "make fuzz", "make audit", "make sim FLAGS=--minutes=60"]') }}
    env:
      CARGO_FLAGS: --locked --config .ci/debug-assertions.toml
      FLOTILLA_CACHE: /var/cache/flotilla
    steps:
      - uses: actions/checkout@v4
      - uses: actions/cache@v4
        with:
          path: /var/cache/flotilla/rocksdb-*
          key: rocksdb-${{ hashFiles('Cargo.lock', 'scripts/rocksdb.sh') }}
          restore-keys: rocksdb-
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.143
      - run: git config --global --add safe.directory "$PWD"
      - run: git config --global --add safe.directory "$PWD/.git"
      - run: ${{ matrix.command }}
