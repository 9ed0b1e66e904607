# .github/workflows/staging.yml: one run at a time has staging, from its first job to its last.
name: staging
on:
  push:
    branches: [main]
env:
  OARLOCK_ENDPOINTS: ${{ vars.OARLOCK_ENDPOINTS }}
  OARLOCK_CA: ${{ vars.OARLOCK_CA }}
  OARLOCK_ACCESS_TOKEN: ${{ secrets.OARLOCK_ACCESS_TOKEN }}
  # All jobs of this run are one holder.
  # Parallel `oarlock acquire` calls with this name share the lock: use `oarlock run`, or clear the variable.
  OARLOCK_AS: ${{ github.repository }} run ${{ github.run_id }}
jobs:
  lock:
    # Runners of your own that have `oarlock` and reach the cluster. A job that waits occupies one, so have more runners
    # than runs that wait, or give this job runners of its own.
    runs-on: [self-hosted, oarlock]
    timeout-minutes: 130
    steps:
      # A cancelled job signals the first process of the step alone: `exec` makes that oarlock.
      - run: exec oarlock acquire deploy/staging --ttl 15m --wait 2h
  deploy:
    needs: lock
    runs-on: [self-hosted, oarlock]
    steps:
      - uses: actions/checkout@v6
      - run: exec oarlock run deploy/staging --held -- ./deploy.sh
  test:
    needs: deploy
    runs-on: [self-hosted, oarlock]
    steps:
      - uses: actions/checkout@v6
      - run: exec oarlock run deploy/staging --held -- ./test.sh
  unlock:
    needs: [lock, deploy, test]
    if: always()
    runs-on: [self-hosted, oarlock]
    steps:
      - run: oarlock release
