# Runs all steps of .ci/run on the main branch, including those that a pull request leaves out.
name: nightly
on:
  schedule:
    # Not on the hour, when GitHub delays or drops scheduled runs.
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    with:
      full: true
