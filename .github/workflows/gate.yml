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
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # The expected instruction counts hold for this compiler and for Debian 12's C library.
      image: rust:1.95.0-bookworm
      # The tests kill processes, which init has to reap. Network faults need namespaces and /dev/net/tun.
      options: --init --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: make test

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
