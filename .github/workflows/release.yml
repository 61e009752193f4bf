# A tag such as v0.3.0 becomes a release with the files of `make dist TRAINED=1`, for x86-64 and arm64.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: The tag is the version in Cargo.toml
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install -y binutils buildah rpm fuse3 libsqlite3-dev
          rustup toolchain install
          rustup component add llvm-tools
      - run: scripts/dist --trained
        env:
          LITEFS_MAINTAINER: ${{ vars.LITEFS_MAINTAINER }}
      - run: LITEFS_BIN="target/$(uname -m)-unknown-linux-gnu/shipped/litefs" scripts/check-dist quick
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/dist/litefs*
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - name: Publish the files and their checksums
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum litefs* >SHA256SUMS
          flags=(--verify-tag --title "litefs ${GITHUB_REF_NAME#v}" --notes "CHANGELOG.md lists the changes.")
          if [[ $GITHUB_REF_NAME == *-* ]]; then flags+=(--prerelease); fi
          gh release create "$GITHUB_REF_NAME" "${flags[@]}" litefs* SHA256SUMS
