# All instances of the application run. http://127.0.0.1:8081/leader returns 200 only on the leader.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
  namespace: shop
spec:
  replicas: 3
  selector:
    matchLabels:
      app: app
  template:
    metadata:
      labels:
        app: app
        # oarlock's network policy admits only pods with this label.
        oarlock-client: "true"
    spec:
      # Otherwise, Kubernetes would derive OARLOCK_* variables from the Service `oarlock`.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      # kubectl -n shop create serviceaccount app
      serviceAccountName: app
      containers:
        - name: app
          image: app:1
      # A native sidecar (Kubernetes 1.29 or later). It is stopped after the application, so the next
      # leader does not start while this one finishes its work.
      initContainers:
        - name: leader
          image: oarlock:0.6.0
          restartPolicy: Always
          # The sidecar competes for the lock only while --ready-url succeeds, so that URL must not
          # depend on leadership. An application may fail the check while it shuts down, so keep
          # --release-after above terminationGracePeriodSeconds.
          command: [oarlock, run, app/leader, --ttl, 15s, --probe, "[::]:8081",
            --ready-url, "http://127.0.0.1:8080/healthz", --release-after, 35s]
          env:
            - name: OARLOCK_ENDPOINTS
              value: oarlock.locks.svc:7400
            - name: OARLOCK_CA
              value: /var/run/oarlock/ca.crt
            - name: OARLOCK_TOKEN_FILE
              value: /var/run/oarlock/token
          volumeMounts:
            - {name: oarlock, mountPath: /var/run/oarlock, readOnly: true}
          # There is no readiness probe, so the application keeps serving while oarlock is unreachable.
          livenessProbe:
            httpGet: {path: /live, port: 8081}
            timeoutSeconds: 3
      volumes:
        - name: oarlock
          projected:
            sources:
              # The audience of the credential; see docs/guides/workload-identity.md.
              - serviceAccountToken: {audience: "oarlock:locks/app", expirationSeconds: 600, path: token}
              # kubectl -n shop create configmap oarlock-ca --from-file pki/ca.crt
              - configMap: {name: oarlock-ca}
