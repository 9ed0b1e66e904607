# One active instance and one standby. Updates and rollbacks end, because an instance that waits counts as ready.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: worker
spec:
  replicas: 2
  selector:
    matchLabels:
      app: worker
  template:
    metadata:
      labels:
        app: worker
        # The network policy of the cluster admits only pods with this label.
        oarlock-client: "true"
    spec:
      # Else a Service with the name `oarlock` becomes variables that begin with OARLOCK_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 60
      containers:
        - name: worker
          # Your image. This line of its Dockerfile adds the program, which needs no libraries:
          # COPY --from=oarlock:0.2.0 /usr/bin/oarlock /usr/bin/oarlock
          image: worker:1
          command: [oarlock, run, service/worker, --ttl, 15s, --probe, "0.0.0.0:8081", --ready-url, "http://127.0.0.1:8080/healthz", --, worker]
          env:
            - name: OARLOCK_ENDPOINTS
              value: oarlock:7400
          readinessProbe:
            httpGet: {path: /ready, port: 8081}
            periodSeconds: 2
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /live, port: 8081}
            timeoutSeconds: 3
