{{- /* Combinations of values that the schema could not reject with a clear message. */}}
{{- if and .Values.tls.existingSecret .Values.tls.certManager.enabled }}
  {{- fail "set either tls.existingSecret or tls.certManager.enabled, not both" }}
{{- end }}
{{- if and .Values.tls.certManager.issuerRef (not .Values.tls.certManager.enabled) }}
  {{- fail "tls.certManager.issuerRef has no effect, and the cluster would have no TLS; set tls.certManager.enabled" }}
{{- end }}
{{- if .Values.gate.enabled }}
  {{- if and .Values.gate.caSecret (not .Values.gate.endpoints) }}
    {{- fail "gate.caSecret is only for the cluster in gate.endpoints; set both or neither" }}
  {{- end }}
  {{- if and .Values.gate.accessTokenSecret (not (or .Values.gate.endpoints .Values.tls.existingSecret .Values.tls.certManager.enabled)) }}
    {{- fail "gate.accessTokenSecret needs a cluster with TLS; set tls.existingSecret or tls.certManager.enabled" }}
  {{- end }}
  {{- if not .Values.gate.namespaces }}
    {{- fail "gate.namespaces is empty; map each namespace to its lock, as in --set gate.namespaces.shop=prod/shop" }}
  {{- end }}
  {{- if not (or .Values.cluster.enabled .Values.gate.endpoints) }}
    {{- fail "the gate has no cluster; set gate.endpoints or cluster.enabled" }}
  {{- end }}
{{- end }}
