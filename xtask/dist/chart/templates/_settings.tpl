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
{{- $_ := set $own "quic" (dict "ca_file" "/certificates/ca.crt") }}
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
