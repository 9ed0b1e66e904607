# Takes and verifies a backup every night, and keeps the last seven on a volume. The `restore`
# script creates a new cluster from a backup.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - cronjob.yaml
  - volume.yaml
