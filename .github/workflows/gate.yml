# Runs the checks that every change has to pass.
name: Gate

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

# A push to a pull request cancels its earlier run. Each commit on main keeps its own run.
concurrency:
  group: gate-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  gate:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      # Together these jobs are `make test`, which .ci/gate/test_plan.py checks.
      matrix:
        include:
          - name: lints
            parts: fmt alerts scripts library_api clippy rust_api
          - name: unit
            parts: unit fuzz count_core
          - name: processes
            parts: live released_tests
          - name: libraries
            parts: libraries conformance count_cluster doc
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      # The expected instruction counts hold for this compiler and for Debian 12's C library.
      image: rust:1.100.1-bookworm
      # The tests kill processes, which init has to reap. Network faults need namespaces and /dev/net/tun, and power losses /dev/fuse.
      options: --init --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
        with:
          cache-name: ${{ matrix.name }}
      # Keeps the compiled dependencies. The workspace's own crates change with every commit, and are left out.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.name }}
          cache-bin: false
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: bash .ci/run ${{ matrix.parts }}

  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/cache@v5
        with:
          path: ~/.cache/understudy
          key: audit-${{ hashFiles('.ci/audit') }}
      - run: bash .ci/audit workflows
      - run: bash .ci/audit dependencies
