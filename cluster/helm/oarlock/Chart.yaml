# The templates render the same objects as the kustomize manifests in cluster/kubernetes, whose
# comments explain each setting. tests/deploy/kubernetes/test_chart.py compares the two.
apiVersion: v2
name: oarlock
description: A replicated lock service, and a gate that enforces its freezes in Kubernetes
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"
keywords: [lock, raft, fencing, freeze]
