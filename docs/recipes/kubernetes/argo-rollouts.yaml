# Pauses a rollout while a freeze covers a lock. Needs Argo Rollouts 1.8 or later. Add this step to
# the Rollout wherever it should wait:
#
#   - analysis:
#       templates: [{templateName: not-frozen}]
#       args: [{name: lock, value: prod/shop}]
#
# The controller of Argo Rollouts sends the request. Its pod and its namespace need the label
# `oarlock-client: "true"`, and it must trust oarlock's CA, for example through SSL_CERT_DIR.
apiVersion: argoproj.io/v1alpha1
kind: AnalysisTemplate
metadata:
  name: not-frozen
spec:
  args:
    - name: lock
    # An access token with the `inspect` permission for the lock, without a final line break.
    - name: access-token
      valueFrom:
        secretKeyRef: {name: oarlock-rollouts, key: token}
  metrics:
    - name: not-frozen
      interval: 30s
      successCondition: len(result) == 0
      # Wait through any number of frozen results, and continue after the first other one.
      failureLimit: -1
      consecutiveSuccessLimit: 1
      # Also wait while oarlock is unreachable. By default, five errors abort the rollout.
      consecutiveErrorLimit: 100000
      provider:
        web:
          url: https://oarlock.locks.svc:7400/v1/freezes?lock={{args.lock}}
          headers:
            - {key: Authorization, value: "Bearer {{args.access-token}}"}
          jsonPath: "{$.freezes}"
