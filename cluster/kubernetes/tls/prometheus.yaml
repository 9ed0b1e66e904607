- {op: add, path: /spec/podMetricsEndpoints/0/scheme, value: https}
- op: add
  path: /spec/podMetricsEndpoints/0/tlsConfig
  # Prometheus connects to the pod's IP address, which is not in the certificate.
  value: {serverName: oarlock, ca: {secret: {name: oarlock-tls, key: ca.crt}}}
- op: add
  path: /spec/podMetricsEndpoints/0/authorization
  value: {credentials: {name: oarlock-prometheus, key: token}}
# The readiness endpoint receives no token, and must work even if Prometheus has an outdated CA.
- {op: add, path: /spec/podMetricsEndpoints/1/scheme, value: https}
- {op: add, path: /spec/podMetricsEndpoints/1/tlsConfig, value: {insecureSkipVerify: true}}
