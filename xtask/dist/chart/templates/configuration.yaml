{{- $settings := include "macula.settings" . | fromJson }}
{{- /* Only the first pods vote. Scaling down stops the last pods simultaneously, which must not break the quorum. */}}
{{- $voters := min .Values.replicaCount (($settings.platform).voters | default 3) }}
{{- /* With a ticket, the pods join an existing mesh and must not found a group of their own. */}}
{{- $founders := ternary $voters 0 (empty .Values.ticket.secretName) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "macula.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "macula.labels" . | nindent 4 }}
data:
  {{- range $ordinal := until (int .Values.replicaCount) }}
  {{ include "macula.name" $ }}-{{ $ordinal }}.toml: |
    [platform]
    {{- if lt $ordinal (int $voters) }}
    founders_expected = {{ $founders }}
    {{- else }}
    eligible = false
    {{- end }}
  {{- end }}
  {{- with .Values.policy }}
  policy.toml: {{ toJson . }}
  {{- end }}
