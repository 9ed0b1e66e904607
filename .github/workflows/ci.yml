# The checks for pull requests and the main branch. The nightly and the release workflow call their full form.
name: ci
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      full:
        description: Whether to run all steps of .ci/run.
        type: boolean
        required: true
permissions:
  contents: read
jobs:
  # A script starts the container instead of the `container` key, so that contributors can start the
  # same one, and so that the checkout runs on the host, which has Git.
  debian-12:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
          # The Kubernetes tests upgrade from the manifests of an earlier release.
          fetch-depth: 0
      # A runner guarantees only 14 GB, which the image, the tools and the builds can exceed.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .ci/in-container .ci/run ${{ inputs.full && '--full' || '' }}
  # The README's test command, as an ordinary user without further tools.
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo test --workspace --locked
  # The commands that people run on laptops. Production nodes run only on Linux.
  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: tests/deploy/macos/run
  # Not part of .ci/run, because it downloads the RustSec database.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo install --locked --debug cargo-deny --version 0.20.2
      - run: cargo deny --workspace --locked check advisories
