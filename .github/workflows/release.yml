# Pushing a tag such as v0.6.0 publishes a release. A manual run only builds and tests the
# artifacts. CONTRIBUTING.md describes the procedure.
name: release
on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:
permissions:
  contents: read
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    with:
      full: true
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The runners of a private repository have two cores, on which the build alone takes 30 minutes.
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - if: github.event_name == 'push'
        run: cluster/package/publish "$GITHUB_REF_NAME"
      - run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring debootstrap lintian
      - run: rustup toolchain install && rustup component add llvm-tools
      - run: cluster/package/release target/download
      - run: sudo tests/deploy/package/run target/download
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: download-${{ runner.arch }}
          path: target/download
          if-no-files-found: error
  # A separate job, so that the build scripts of dependencies never run with write permission.
  publish:
    if: github.event_name == 'push'
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          pattern: download-*
          path: target/builds
      - run: cluster/package/merge target/download target/builds/*
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-checksums: target/download/SHA256SUMS
      - id: image
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          name="ghcr.io/${GITHUB_REPOSITORY,,}"
          digest="$(cluster/package/push "$name" target/download)"
          printf 'name=%s\ndigest=%s\n' "$name" "$digest" >>"$GITHUB_OUTPUT"
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
          create-storage-record: false
      # This step comes last, because it is the only one that cannot be repeated.
      - run: cluster/package/publish "$GITHUB_REF_NAME" target/download
        env:
          GH_TOKEN: ${{ github.token }}
