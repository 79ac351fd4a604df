{{- /* Nodes are named after their pods: this name plus an ordinal, at most 32 characters in total. */}}
{{- define "macula.name" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) }}
{{- if regexMatch "^[a-z][-a-z0-9]{0,27}$" $name }}
{{- $name }}
{{- else }}
{{- /* Service names must start with a letter and contain no dots. The hash prevents collisions. */}}
{{- $start := regexFind "[a-z].*" $name | replace "." "-" | trunc 21 | trimAll "-" }}
{{- printf "%s-%s" $start (sha256sum $name | trunc 6) }}
{{- end }}
{{- end }}

{{- define "macula.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "macula.labels" -}}
{{ include "macula.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}
