apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: oarlock-gate
  labels:
    app.kubernetes.io/name: oarlock-gate
spec:
  # The alerts select job="oarlock-gate", which is the value of this label.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      app.kubernetes.io/name: oarlock-gate
  podMetricsEndpoints:
    - port: http
      interval: 15s
