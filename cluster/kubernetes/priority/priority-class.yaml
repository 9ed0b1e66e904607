apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: oarlock
  labels:
    app.kubernetes.io/name: oarlock
# Higher than ordinary pods (0), and far lower than system pods.
value: 1000000
description: Nodes of oarlock. Jobs that need a lock stop without them.
