{{- /* The configuration that all nodes share, as JSON: what the chart needs, below what `config` says. */}}
{{- define "macula.settings" -}}
{{- $name := include "macula.name" . }}
{{- $port := int .Values.service.port }}
{{- $nodes := printf "%s-nodes.%s.svc" $name .Release.Namespace }}
{{- /* A node joins the first pod that answers, so pods may pair off. Through pod 0, all pairs meet. */}}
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
{{- fail (printf "config.node.address must have the port of service.port, which is %d" $port) }}
{{- end }}
{{- if and .Values.ticket.secretName .Values.certificates.secretName }}
{{- fail "a node has one kind of certificate: set either ticket.secretName or certificates.secretName" }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{- /*
The same as environment variables. These belong to a pod's revision, which a config map does not: with a wrong value in
that, no container could restart, also in pods that the update has not reached.
*/}}
{{- define "macula.variables" -}}
{{- range $section, $keys := include "macula.settings" . | fromJson }}
{{- range $key, $value := $keys }}
{{- if not (kindIs "invalid" $value) }}
- name: {{ printf "MACULA_%s_%s" $section $key | upper }}
  {{- /* Helm's numbers are floats: only `toJson` writes a large one without an exponent. */}}
  value: {{ ternary (toJson $value) (join "," $value) (kindIs "float64" $value) | toJson }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
