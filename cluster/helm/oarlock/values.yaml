# docs/operations/helm.md explains how to install and upgrade the chart.

image:
  # Build the image with cluster/Dockerfile, and push it to your registry.
  repository: oarlock
  # Empty means the version of the chart.
  tag: ""
  # Names of Secrets with registry credentials.
  pullSecrets: []

# The nodes. Object names are fixed, so a namespace can have one cluster.
cluster:
  enabled: true
  # The number of nodes. To change it later, add or remove the members one at a time.
  replicas: 3
  # Environment variables of the nodes, such as `OARLOCK_LOG_LEVEL: debug`.
  settings: {}
  # Requires three zones. Set it before the first start, because a volume cannot change its zone.
  requireZones: false
  # An existing PriorityClass, which protects the nodes from preemption.
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  resources:
    requests:
      cpu: 500m
      memory: 512Mi
    limits:
      memory: 2Gi
  # Kubernetes does not allow changing these after the installation.
  storage:
    size: 10Gi
    className: ""
  # A nightly backup to a volume that outlives the release. With TLS, the job reads an access token
  # from the key `token` of the Secret `oarlock-backup`.
  backup:
    enabled: false
    schedule: "17 2 * * *"
    keep: 7
    size: 10Gi
  # The upgrade hook fails after this long without progress.
  updatePatience: 10m

# TLS and required authentication for the nodes. Without either source of certificates, every client
# can acquire and force-release any lock.
tls:
  # The name in the nodes' certificates, as in `oarlock pki init --cluster-name`.
  clusterName: locks
  # A Secret with ca.crt, ca.crl, and node-N.crt and node-N.key for each pod N.
  existingSecret: ""
  # Set this to false if that Secret has no ca.crl.
  revocationList: true
  certManager:
    enabled: false
    # An issuer that fills in ca.crt, as {name: …, kind: Issuer}. Whoever can get a certificate from
    # it can act as a node. Empty creates a CA for this cluster.
    issuerRef: {}
    # Further names under which clients reach the cluster.
    dnsNames: []
    # The node IDs of pods that have rejoined under a new ID, such as {"2": 4}.
    nodeIds: {}

# `oarlock gate` and both admission policies. A Kubernetes cluster can have only one gate.
gate:
  enabled: false
  # Maps each namespace to its lock, or to a list of locks, such as {shop: prod/shop}.
  namespaces: {}
  replicas: 2
  # The addresses of the nodes, separated by commas. Empty means the cluster of this release.
  endpoints: ""
  # With `endpoints`: a Secret with the nodes' ca.crt. Without it, https:// endpoints are verified
  # against public CAs.
  caSecret: ""
  # The audience of the service account token with which the gate authenticates. Empty sends no
  # credential. The gate also sends none to a cluster of this release that has no TLS.
  audience: oarlock:gate
  # A Secret with an access token in the key `token`, instead of the service account token.
  accessTokenSecret: ""
  nodeSelector: {}
  tolerations: []
  resources:
    requests:
      cpu: 50m
      memory: 64Mi
    limits:
      memory: 256Mi

policies:
  # Installs the fencing policy without the gate, which always includes it.
  fencing: false
  # Groups of Kubernetes users that bypass both policies.
  exemptGroups: ["oarlock:override"]

# PodMonitors and alerts for the Prometheus operator. With TLS, Prometheus reads an access token from
# the key `token` of the Secret `oarlock-prometheus`.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects PodMonitors and rules.
  labels: {}
  # The namespace from which the network policy admits Prometheus.
  namespace: monitoring
