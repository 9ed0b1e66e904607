# .github/workflows/deploy.yml, for a runner that reaches the cluster and has no `oarlock`.
name: deploy
on:
  push:
    branches: [main]
jobs:
  deploy:
    runs-on: ubuntu-latest
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v6
      # OWNER is the account that has the repository of oarlock. The action downloads the program of its own version.
      - uses: OWNER/oarlock/cluster/action@v0.2.0
        id: deploy
        with:
          endpoints: ${{ vars.OARLOCK_ENDPOINTS }}
          # The text of pki/ca.crt.
          ca: ${{ vars.OARLOCK_CA_TEXT }}
          token: ${{ secrets.OARLOCK_ACCESS_TOKEN }}
          lock: deploy/prod
          options: --at-most 1h
          run: ./deploy.sh
      # A build that a newer one replaced succeeds without deploying.
      - if: steps.deploy.outputs.ran == 'true'
        run: ./smoke-test.sh
