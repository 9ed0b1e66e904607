# A GitHub action that runs a script under a lock. For an example, see
# docs/recipes/jobs/action-github.yml.
name: oarlock
description: Runs a script under a lock of an oarlock cluster. Without a lock and a script, only puts oarlock on the PATH.
inputs:
  lock:
    description: The lock; or several, one a line, which are taken together.
  run:
    description: The script, for bash with -eo pipefail. OARLOCK_TOKEN has its fencing token.
  working-directory:
    description: Where the script runs.
    default: .
  ci:
    description: With true, `oarlock run --ci` waits for an hour, and skips the script if a newer build took its place.
    default: "true"
  wait:
    description: How long to wait for the lock, such as 30m. The default is 1h, or no wait if ci is false.
  reason:
    description: Why the job takes the lock; clients that wait see it.
  options:
    description: More options of `oarlock run`, one a line and without quotes, such as `--at-most 1h`.
  endpoints:
    description: The nodes, separated by commas. The default is the variable OARLOCK_ENDPOINTS.
  token:
    description: The access token. Take it from `secrets`, or GitHub shows it. The default is the variable OARLOCK_ACCESS_TOKEN.
  ca:
    description: The text of the certificate that signed those of the nodes. The default is the file in the variable OARLOCK_CA.
  release:
    description: >-
      Address of the folder with the files of a release. The default is the release of this action's version, or the runner's
      own oarlock if the action's Cargo.toml names no repository.
  sha256:
    description: SHA-256 of the archive. The default is what SHA256SUMS of the release says.
outputs:
  ran:
    description: >-
      "true" if the script was started, and "false" if it was not, for example because a newer build took its place. A skipped
      step succeeds, so later steps that depend on the script have to check this output.
    value: ${{ steps.run.outputs.ran }}
runs:
  using: composite
  steps:
    - id: run
      shell: sh
      working-directory: ${{ inputs.working-directory }}
      env:
        OARLOCK_STEP_LOCK: ${{ inputs.lock }}
        OARLOCK_STEP_RUN: ${{ inputs.run }}
        OARLOCK_STEP_CI: ${{ inputs.ci }}
        OARLOCK_STEP_WAIT: ${{ inputs.wait }}
        OARLOCK_STEP_REASON: ${{ inputs.reason }}
        OARLOCK_STEP_OPTIONS: ${{ inputs.options }}
        OARLOCK_STEP_ENDPOINTS: ${{ inputs.endpoints }}
        OARLOCK_STEP_TOKEN: ${{ inputs.token }}
        OARLOCK_STEP_CA: ${{ inputs.ca }}
        OARLOCK_STEP_RELEASE: ${{ inputs.release }}
        OARLOCK_STEP_SHA256: ${{ inputs.sha256 }}
      run: exec sh "$GITHUB_ACTION_PATH/step"
