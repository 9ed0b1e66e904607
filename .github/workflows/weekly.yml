# Runs many seeds of the simulation, the comparisons with the latest release and the whole conformance
# suite. It also tests the tests: each injected bug and each mutant of the lock state machine must make
# one fail. This takes hours, so it does not run for pull requests.
name: weekly
on:
  schedule:
    # Not on the hour, when GitHub delays or drops scheduled runs.
    - cron: "23 3 * * 0"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - run: rustup toolchain install
      # Each run has new seeds. A failure prints the command that repeats its seed.
      - run: tests/long sim "$((GITHUB_RUN_NUMBER * 10000))..$((GITHUB_RUN_NUMBER * 10000 + 3000))"
  differential:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
          # The test builds an earlier release from the history.
          fetch-depth: 0
      - run: rustup toolchain install
      - run: tests/long differential 1 2 3
  ordinary:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
          # The test builds an earlier release from the history.
          fetch-depth: 0
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .ci/in-container tests/long ordinary
  conformance:
    strategy:
      fail-fast: false
      matrix:
        driver: [command, python, rust, go, typescript]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .ci/in-container .ci/run tools
      - run: .ci/in-container tests/long conformance ${{ matrix.driver }}
  bugs:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: .ci/in-container .ci/run tools
      - name: Inject the bugs of this shard
        run: |
          mapfile -t names < <(basename -s .patch tests/bugs/*.patch | split --number "r/$SHARD")
          .ci/in-container just bugs "${names[@]}"
        env:
          SHARD: ${{ matrix.shard }}/${{ strategy.job-total }}
  mutants:
    strategy:
      fail-fast: false
      matrix:
        shard: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15]
    runs-on: ubuntu-24.04
    # A shard has about 190 mutants, and each recompiles the state machine.
    timeout-minutes: 340
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo install --locked --debug just@1.48.1 cargo-mutants@27.1.0
      - name: Test the mutants of this shard
        run: |
          # A mutant that allocates in an endless loop must abort before it takes the runner down.
          ulimit -d $((4 * 1024 * 1024))
          # Exit code 3 means that a mutant made a test hang, so it was caught. Others may have survived.
          just mutants --shard "$SHARD" || test $? -eq 3
          diff /dev/null target/mutants.out/missed.txt
        env:
          SHARD: ${{ matrix.shard }}/${{ strategy.job-total }}
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: mutants-${{ matrix.shard }}
          path: target/mutants.out
