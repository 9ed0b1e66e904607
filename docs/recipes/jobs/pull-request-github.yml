# .github/workflows/review.yml: a pull request has the review environment from its first deployment until it is closed.
name: review
on:
  pull_request:
    types: [opened, reopened, synchronize]
  # GitHub runs no `pull_request` workflow while a pull request has a merge conflict, not even when it is closed.
  # `pull_request_target` is safe here because the job `unlock` checks out nothing.
  pull_request_target:
    types: [closed]
# Two runs of one pull request are the same holder, so the lock does not keep them apart.
concurrency: review-${{ github.event.pull_request.number }}
env:
  OARLOCK_ENDPOINTS: ${{ vars.OARLOCK_ENDPOINTS }}
  OARLOCK_CA: ${{ vars.OARLOCK_CA }}
  OARLOCK_ACCESS_TOKEN: ${{ secrets.OARLOCK_ACCESS_TOKEN }}
  # Parallel `oarlock acquire` calls with this name share the lock: use `oarlock run`, or clear the variable.
  OARLOCK_AS: ${{ github.repository }} PR ${{ github.event.pull_request.number }}
  # The author writes the title. In a variable it stays text; inside `run` it would be a command.
  TITLE: ${{ github.event.pull_request.title }}
jobs:
  deploy:
    if: github.event_name == 'pull_request' && github.event.pull_request.head.repo.full_name == github.repository
    runs-on: [self-hosted, oarlock]
    steps:
      - uses: actions/checkout@v6
      - run: oarlock acquire review/web --ttl 7d --reason="$TITLE"
      - run: exec oarlock run review/web --held -- ./deploy.sh
  unlock:
    if: github.event_name == 'pull_request_target' && github.event.pull_request.head.repo.full_name == github.repository
    runs-on: [self-hosted, oarlock]
    steps:
      - run: oarlock release
