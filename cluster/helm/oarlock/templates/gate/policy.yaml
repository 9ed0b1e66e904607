{{- if .Values.gate.enabled }}
{{ include "oarlock.policy" (list . "files/freeze-policy.yaml") }}
{{- end }}
