# Requires three zones, so that the cluster keeps a quorum when one zone fails. Enable this before
# the first start, because a volume cannot move to another zone. The storage class needs
# `volumeBindingMode: WaitForFirstConsumer`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: oarlock}
    patch: |-
      - {op: test, path: /spec/template/spec/topologySpreadConstraints/1/topologyKey, value: topology.kubernetes.io/zone}
      - {op: replace, path: /spec/template/spec/topologySpreadConstraints/1/whenUnsatisfiable, value: DoNotSchedule}
      - {op: add, path: /spec/template/spec/topologySpreadConstraints/1/minDomains, value: 3}
