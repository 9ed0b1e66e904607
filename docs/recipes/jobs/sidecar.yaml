# All instances of the app run, and each asks http://127.0.0.1:8081/leader whether it leads: 200 means yes.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 3
  selector:
    matchLabels:
      app: app
  template:
    metadata:
      labels:
        app: app
        # The network policy of the cluster admits only pods with this label.
        oarlock-client: "true"
    spec:
      # Else a Service with the name `oarlock` becomes variables that begin with OARLOCK_.
      enableServiceLinks: false
      containers:
        - name: app
          image: app:1
        - name: leader
          image: oarlock:0.2.0
          command: [oarlock, run, app/leader, --ttl, 15s, --probe, "0.0.0.0:8081"]
          env:
            - name: OARLOCK_ENDPOINTS
              value: oarlock:7400
          # No readiness probe: the app serves on while the lock cluster is away.
          livenessProbe:
            httpGet: {path: /live, port: 8081}
            timeoutSeconds: 3
