# One active instance and one standby. The standby counts as ready, so that rolling updates complete.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
  namespace: shop
spec:
  replicas: 2
  selector:
    matchLabels:
      app: worker
  template:
    metadata:
      labels:
        app: worker
        # oarlock's network policy admits only pods with this label.
        oarlock-client: "true"
    spec:
      # Otherwise, Kubernetes would derive OARLOCK_* variables from the Service `oarlock`.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      # kubectl -n shop create serviceaccount worker
      serviceAccountName: worker
      containers:
        - name: worker
          # Your image. Add the static oarlock binary to it with this line in its Dockerfile:
          # COPY --from=oarlock:0.6.0 /usr/bin/oarlock /usr/bin/oarlock
          image: worker:1
          command: [oarlock, run, service/worker, --ttl, 15s, --probe, "[::]:8081", --ready-url, "http://127.0.0.1:8080/healthz", --, worker]
          env:
            - name: OARLOCK_ENDPOINTS
              value: oarlock.locks.svc:7400
            - name: OARLOCK_CA
              value: /var/run/oarlock/ca.crt
            - name: OARLOCK_TOKEN_FILE
              value: /var/run/oarlock/token
          volumeMounts:
            - {name: oarlock, mountPath: /var/run/oarlock, readOnly: true}
          readinessProbe:
            httpGet: {path: /ready, port: 8081}
            periodSeconds: 2
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /live, port: 8081}
            timeoutSeconds: 3
      volumes:
        - name: oarlock
          projected:
            sources:
              # The audience of the credential; see docs/guides/workload-identity.md. With a stored access
              # token, use `secret: {name: oarlock-worker}` with the key `token` instead.
              - serviceAccountToken: {audience: "oarlock:locks/worker", expirationSeconds: 600, path: token}
              # kubectl -n shop create configmap oarlock-ca --from-file pki/ca.crt
              - configMap: {name: oarlock-ca}
