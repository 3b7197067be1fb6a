name: CI

on:
  pull_request:
  push:
    branches: [main]
  # These two also run the parts of `cargo xtask ci --full`, in parallel.
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  required:
    runs-on: ubuntu-24.04
    # Without a cache, all parts together take up to 90 minutes on 2 cores.
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        part: [lint, lint-frameworks, tests, demo, rustdoc]
    env:
      PART: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/setup
      - run: .ci/run "$PART"

  macos:
    runs-on: macos-15
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/setup
      - run: cargo xtask demo
      - run: cargo xtask test

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: .github/scripts/minimum-rust

  parts:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/setup
      - id: list
        run: |
          names=$(cargo xtask ci --list)
          echo "names=$names" >> "$GITHUB_OUTPUT"

  full:
    needs: parts
    runs-on: ubuntu-24.04
    # GitHub's maximum. Each part builds from nothing, and some build several times.
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    env:
      PART: ${{ matrix.part }}
    steps:
      - uses: actions/checkout@v7
        with:
          # The parts `compat` and `chart` check out the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: .ci/run "$PART"
