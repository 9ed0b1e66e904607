{{- if or .Values.policies.fencing .Values.gate.enabled }}
{{ include "oarlock.policy" (list . "files/fencing-policy.yaml") }}
{{- end }}
