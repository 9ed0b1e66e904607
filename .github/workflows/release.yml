# Pushing a tag such as v0.2.0 publishes a release. A manual run only builds and tests the
# artifacts. CONTRIBUTING.md describes the procedure.
name: release
on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - if: github.event_name == 'push'
        run: cluster/package/publish "$GITHUB_REF_NAME"
      - run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring debootstrap lintian
      - run: rustup toolchain install
      - run: cluster/package/release target/download
      - run: sudo tests/package/run target/download
      - uses: actions/upload-artifact@v6
        with:
          name: download
          path: target/download
          if-no-files-found: error
  # A separate job, so that the build scripts of dependencies never run with write permission.
  publish:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          name: download
          path: target/download
      - run: cluster/package/publish "$GITHUB_REF_NAME" target/download
        env:
          GH_TOKEN: ${{ github.token }}
