{{- if and .Values.cluster.enabled .Values.tls.certManager.enabled }}
{{- $certManager := .Values.tls.certManager }}
{{- if not $certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "oarlock.metadata" (list . "oarlock-self-signed" "oarlock") | nindent 2 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "oarlock.metadata" (list . "oarlock-ca" "oarlock") | nindent 2 }}
spec:
  isCA: true
  commonName: {{ printf "oarlock %s" .Values.tls.clusterName | trunc 64 | quote }}
  secretName: oarlock-ca
  duration: 87600h0m0s
  # A new key would invalidate the ca.crt of all nodes and clients.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {name: oarlock-self-signed, kind: Issuer}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "oarlock.metadata" (list . "oarlock-ca" "oarlock") | nindent 2 }}
spec:
  ca: {secretName: oarlock-ca}
{{- end }}
{{- range $pod := untilStep 1 (add1 .Values.cluster.replicas | int) 1 }}
{{- $nodeId := get $certManager.nodeIds (toString $pod) | default $pod | int64 }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "oarlock.metadata" (list $ (printf "oarlock-%d" $pod) "oarlock") | nindent 2 }}
spec:
  secretName: oarlock-tls-{{ $pod }}
  dnsNames:
    # Peers identify a node by this name.
    - node-{{ $nodeId }}.{{ $.Values.tls.clusterName }}.oarlock
    - oarlock-{{ $pod }}.oarlock-peers
    - oarlock
    - oarlock.{{ $.Release.Namespace }}
    - oarlock.{{ $.Release.Namespace }}.svc
    - localhost
    {{- range $certManager.dnsNames }}
    - {{ quote . }}
    {{- end }}
  # For oarlock commands that run through `kubectl exec`.
  ipAddresses: ["127.0.0.1", "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  issuerRef: {{ $certManager.issuerRef | default (dict "name" "oarlock-ca" "kind" "Issuer") | toJson }}
{{- end }}
{{- end }}
