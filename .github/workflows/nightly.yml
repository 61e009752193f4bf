# The long tests, each night with new seeds. The log begins with the seed.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # The tests install Debian's packages, mount, and make network namespaces and loop devices.
    container:
      image: rust:1-bookworm
      options: --privileged --init --volume /dev:/dev --volume /mnt/tmp:/tmp
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          fetch-depth: 0 # upgrades start from an earlier commit
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD"
      - run: chmod 1777 /tmp && rustup toolchain install && make nightly
        env:
          LITEFS_TEST_MUST_MOUNT: 1
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: |
            target/jepsen
            target/conformance-*.log
