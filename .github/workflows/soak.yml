# Each week: the long form of each search, with new seeds. The log has the seeds; docs/development/build.md says how to repeat one.
name: soak

on:
  schedule:
    - cron: "43 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  make:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [soak, histories]
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The same machine as in ci.yml.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --volume /tmp
    env:
      PEERD_TEST_NEEDS: required # A test that lacks root or a program fails, instead of being skipped.
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends bzip2
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - run: make ${{ matrix.target }}
