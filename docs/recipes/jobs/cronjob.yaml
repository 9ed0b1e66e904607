# One run at a time, also beside other Kubernetes clusters and machines that have the same job.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: nightly
spec:
  schedule: "0 3 * * *"
  # Use the same zone wherever this job is scheduled.
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        metadata:
          labels:
            # The network policy of the cluster admits only pods with this label.
            oarlock-client: "true"
        spec:
          restartPolicy: Never
          # Else a Service with the name `oarlock` becomes variables that begin with OARLOCK_.
          enableServiceLinks: false
          terminationGracePeriodSeconds: 60
          containers:
            - name: nightly
              # Your image. This line of its Dockerfile adds the program, which needs no libraries:
              # COPY --from=oarlock:0.2.0 /usr/bin/oarlock /usr/bin/oarlock
              image: nightly:1
              command: [oarlock, run, nightly/report, --once-per, 24h, --at-most, 2h, --, nightly]
              env:
                - name: OARLOCK_ENDPOINTS
                  value: oarlock:7400
