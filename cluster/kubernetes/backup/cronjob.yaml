apiVersion: batch/v1
kind: CronJob
metadata:
  name: oarlock-backup
  labels:
    app.kubernetes.io/name: oarlock-backup
spec:
  schedule: "17 2 * * *"
  concurrencyPolicy: Forbid
  # Keep one job per retained backup: its log contains the file name.
  successfulJobsHistoryLimit: 7
  jobTemplate:
    spec:
      backoffLimit: 3
      # A stuck job would block all later ones.
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels:
            # Must differ from the nodes' label, or the Services and the disruption budget would
            # select this pod.
            app.kubernetes.io/name: oarlock-backup
            oarlock-client: "true"
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: backup
              image: oarlock:0.6.0
              args: ["backup", "/backups", "--keep", "7"]
              env:
                - name: OARLOCK_ENDPOINTS
                  value: oarlock:7400
                # Both Secrets exist only with the `tls` component.
                - name: OARLOCK_CA
                  valueFrom:
                    secretKeyRef: {name: oarlock-tls, key: ca.crt, optional: true}
                - name: OARLOCK_ACCESS_TOKEN
                  valueFrom:
                    secretKeyRef: {name: oarlock-backup, key: token, optional: true}
              # Verifying a backup loads the entire state, so the memory limit equals that of a
              # node.
              resources:
                requests:
                  cpu: 100m
                  memory: 128Mi
                limits:
                  memory: 2Gi
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              volumeMounts:
                - name: backups
                  mountPath: /backups
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: oarlock-backups
