# For the Prometheus operator. The `rules` script prints the alerting rules. If your Prometheus
# selects PodMonitors and rules by label, add that label with `labels` in your overlay.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - pod-monitor.yaml
patches:
  # Otherwise a Prometheus that also discovers pods by annotation would scrape each node twice.
  - target: {kind: StatefulSet, name: oarlock}
    patch: |-
      - {op: replace, path: /spec/template/metadata/annotations/prometheus.io~1scrape, value: "false"}
