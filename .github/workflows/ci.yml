# The Rust tests, the linters and a slice of most other kinds of test.
name: ci
on:
  pull_request:
  push:
    branches: [main]
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests install Debian's packages, mount, and make network namespaces and loop devices.
    container:
      image: rust:1-bookworm
      options: --privileged --init --volume /dev:/dev --volume /mnt/tmp:/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD"
      - run: chmod 1777 /tmp && rustup toolchain install && .ci/run
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: |
            target/jepsen
            target/check-backup
            target/conformance-*.log
