# Runs once per day, even if other Kubernetes clusters or machines schedule the same job.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly
  namespace: shop
spec:
  schedule: "0 2 * * *"
  # Use the same time zone wherever this job is scheduled.
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A second pod would be skipped and exit with 0, which turns a failed job green. Retry inside the command.
      backoffLimit: 0
      template:
        metadata:
          labels:
            # oarlock's network policy admits only pods with this label.
            oarlock-client: "true"
        spec:
          restartPolicy: Never
          # Otherwise, Kubernetes would derive OARLOCK_* variables from the Service `oarlock`.
          enableServiceLinks: false
          terminationGracePeriodSeconds: 60
          # kubectl -n shop create serviceaccount nightly
          serviceAccountName: nightly
          containers:
            - name: nightly
              # Your image. Add the static oarlock binary to it with this line in its Dockerfile:
              # COPY --from=oarlock:0.6.0 /usr/bin/oarlock /usr/bin/oarlock
              image: nightly:1
              command: [oarlock, run, nightly/report, --once-per, 24h, --at-most, 2h, --, nightly]
              env:
                - name: OARLOCK_ENDPOINTS
                  value: oarlock.locks.svc:7400
                - name: OARLOCK_CA
                  value: /var/run/oarlock/ca.crt
                - name: OARLOCK_TOKEN_FILE
                  value: /var/run/oarlock/token
              volumeMounts:
                - {name: oarlock, mountPath: /var/run/oarlock, readOnly: true}
          volumes:
            - name: oarlock
              projected:
                sources:
                  # The audience of the credential; see docs/guides/workload-identity.md. With a stored access
                  # token, use `secret: {name: oarlock-nightly}` with the key `token` instead.
                  - serviceAccountToken: {audience: "oarlock:locks/nightly", expirationSeconds: 600, path: token}
                  # kubectl -n shop create configmap oarlock-ca --from-file pki/ca.crt
                  - configMap: {name: oarlock-ca}
