{{- $settings := include "macula.settings" . | fromJson }}
{{- /* Only the first pods vote. Scaling down stops the last ones all at once, and must not take a majority with them. */}}
{{- $voters := min .Values.replicaCount (dig "platform" "voters" 3 $settings) }}
{{- /* With a ticket, the pods join a mesh that is there already, and leave the founding of its group to it. */}}
{{- $founders := ternary $voters 0 (empty .Values.ticket.secretName) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "macula.name" . }}
  labels: {{- include "macula.labels" . | nindent 4 }}
data:
  {{- range $ordinal := until (int .Values.replicaCount) }}
  {{- $part := ternary (dict "founders_expected" $founders) (dict "eligible" false) (lt $ordinal (int $voters)) }}
  {{ include "macula.name" $ }}-{{ $ordinal }}.toml: |
    {{- range $section, $keys := mergeOverwrite (dict "platform" $part) (deepCopy $settings) }}
    [{{ $section }}]
    {{- range $key, $value := $keys }}
    {{ $key }} = {{ $value | toJson }}
    {{- end }}
    {{- end }}
  {{- end }}
  {{- with .Values.policy }}
  policy.toml: |
    {{- . | nindent 4 }}
  {{- end }}
