# Prevents ordinary pods from preempting a node. A PriorityClass is cluster-scoped, so applying it
# requires cluster-wide permissions.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - priority-class.yaml
patches:
  - target: {kind: StatefulSet, name: oarlock}
    patch: |-
      - {op: add, path: /spec/template/spec/priorityClassName, value: oarlock}
