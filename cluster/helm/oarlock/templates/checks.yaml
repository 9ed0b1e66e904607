{{- /* Combinations of values that the schema could not reject with a clear message. */}}
{{- if and .Values.tls.existingSecret .Values.tls.certManager.enabled }}
  {{- fail "set either tls.existingSecret or tls.certManager.enabled, not both" }}
{{- end }}
{{- if .Values.gate.enabled }}
  {{- if not .Values.gate.namespaces }}
    {{- fail "gate.namespaces is empty; map each namespace to its lock, as in --set gate.namespaces.shop=prod/shop" }}
  {{- end }}
  {{- if not (or .Values.cluster.enabled .Values.gate.endpoints) }}
    {{- fail "the gate has no cluster; set gate.endpoints or cluster.enabled" }}
  {{- end }}
{{- end }}
