# The variables are appended, because $(OARLOCK_NODE_ID) expands only after its definition.
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: OARLOCK_TLS_CERT, value: /tls/node-$(OARLOCK_NODE_ID).crt}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: OARLOCK_TLS_KEY, value: /tls/node-$(OARLOCK_NODE_ID).key}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: OARLOCK_PEER_TLS_CERT, value: $(OARLOCK_TLS_CERT)}
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: OARLOCK_PEER_TLS_KEY, value: $(OARLOCK_TLS_KEY)}
# For oarlock commands that run through `kubectl exec`.
- op: add
  path: /spec/template/spec/containers/0/env/-
  value: {name: OARLOCK_CA, value: /tls/ca.crt}
- op: add
  path: /spec/template/spec/containers/0/volumeMounts/-
  value: {name: tls, mountPath: /tls, readOnly: true}
- op: add
  path: /spec/template/spec/volumes/-
  # The mode is 0440.
  value: {name: tls, secret: {secretName: oarlock-tls, defaultMode: 288}}
- {op: add, path: /spec/template/spec/containers/0/startupProbe/httpGet/scheme, value: HTTPS}
- {op: add, path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme, value: HTTPS}
- {op: add, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
# A Prometheus that discovers pods by annotation has neither the CA nor an access token.
- {op: replace, path: /spec/template/metadata/annotations/prometheus.io~1scrape, value: "false"}
