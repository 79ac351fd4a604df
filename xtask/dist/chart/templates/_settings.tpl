{{- /* The configuration shared by all nodes, as JSON. Values in `config` override the chart's defaults. */}}
{{- define "macula.settings" -}}
{{- $name := include "macula.name" . }}
{{- $port := int .Values.service.port }}
{{- $nodes := printf "%s-nodes.%s.svc" $name .Release.Namespace }}
{{- /* A node joins the first pod that responds, which could leave separate groups. Pod 0 connects them all. */}}
{{- $own := dict
  "node" (dict "address" (printf "[::]:%d" $port) "data_dir" "/data/node")
  "bootstrap" (dict "seeds" (list $nodes (printf "%s-0.%s:%d" $name $nodes $port)))
}}
{{- if .Values.policy }}
{{- $_ := set $own "security" (dict "policy_file" "/etc/macula/policy.toml") }}
{{- end }}
{{- if .Values.certificates.secretName }}
{{- $pod := "/certificates/$(MACULA_NODE_NAME)" }}
{{- $files := dict "ca_file" "/certificates/ca.crt" "cert_file" (print $pod ".crt") "key_file" (print $pod ".key") }}
{{- $_ := set $own "quic" $files }}
{{- end }}
{{- $settings := mergeOverwrite $own (deepCopy .Values.config) }}
{{- if not (hasSuffix (printf ":%d" $port) (toString $settings.node.address)) }}
{{- fail (printf "config.node.address must use the same port as service.port, which is %d" $port) }}
{{- end }}
{{- if and .Values.ticket.secretName .Values.certificates.secretName }}
{{- fail "set either ticket.secretName or certificates.secretName, not both" }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{- /*
The shared configuration as environment variables. Unlike a ConfigMap, these are part of the pod's revision, so an invalid
value cannot prevent restarts of pods that a rollout has not reached yet.
*/}}
{{- define "macula.variables" -}}
{{- range $section, $keys := include "macula.settings" . | fromJson }}
{{- range $key, $value := $keys }}
{{- if not (kindIs "invalid" $value) }}
- name: {{ printf "MACULA_%s_%s" $section $key | upper }}
  {{- /* Helm stores numbers as floats, and only `toJson` prints large ones without an exponent. */}}
  value: {{ ternary (toJson $value) (join "," $value) (kindIs "float64" $value) | toJson }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
