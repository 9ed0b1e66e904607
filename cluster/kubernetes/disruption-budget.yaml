# Draining hosts evicts at most one node at a time, so the other two keep a quorum.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: oarlock
  labels:
    app.kubernetes.io/name: oarlock
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: oarlock
