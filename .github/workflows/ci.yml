# Each job only prepares a machine and calls make. docs/development/releasing.md lists the variables that the owner sets.
name: ci

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  make:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/run
          - PEERD_TEST_NEEDS=required make test-packaging
          - PEERD_TEST_NEEDS=required make test-stress
          - PEERD_TEST_NEEDS=required make check-releases
          - make check-versions
          - make check-arm64
          - make docs check-workflows audit
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests need Debian 12's packages, Go and root. containerd and Docker cannot store layers on the container's
    # overlay file system, so /tmp is a volume.
    container:
      image: python:3.15-bookworm
      options: --privileged --init --volume /tmp
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends bzip2 mmdebstrap qemu-user-static
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests of upgrades run the last release.
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - run: ${{ matrix.command }}

  release:
    if: github.ref_type == 'tag'
    needs: make
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: write # for the release's page
      id-token: write # for signatures without a key
    env:
      REGISTRY: ${{ vars.REGISTRY }}
      CHART: ${{ vars.CHART }}
      BASE: ${{ vars.BASE }}
      SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}
      TAG: ${{ github.ref_name }}
    steps:
      - run: sudo apt-get update && sudo apt-get install --yes buildah qemu-user-static
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: printenv REGISTRY_PASSWORD | timeout 120 docker login --username "$REGISTRY_USER" --password-stdin "${REGISTRY%%/*}"
        env:
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
      - run: make release sign
      # gh publishes the page only after all files are uploaded, so a published one is complete.
      - run: >-
          [ "$(gh release view "$TAG" --json isDraft --jq .isDraft)" = false ] ||
          gh release create "$TAG" --verify-tag --notes "See the [changelog]($SOURCE_URL/blob/$TAG/CHANGELOG.md)." dist/*
        env:
          GH_TOKEN: ${{ github.token }}
