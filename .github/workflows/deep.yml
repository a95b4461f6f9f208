name: deep

on:
  schedule:
    - cron: "17 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  shard:
    strategy:
      # The deep checks do not depend on each other.
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    # The checks need Debian's packages, and make namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The earlier releases are built from the history.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/cache@v4
        with:
          path: /var/cache/blixard-xtask/releases
          # A saved cache never changes, and a shard may add a release. So each run saves its own.
          key: releases-${{ matrix.shard }}-${{ github.run_id }}
          restore-keys: releases-${{ matrix.shard }}-
      - run: cargo xtask ci --deep --shard ${{ matrix.shard }}/${{ strategy.job-total }}
        env:
          CARGO_INCREMENTAL: "0"
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: passes-${{ matrix.shard }}
          path: .ci/deep-passes.json
          include-hidden-files: true
