{{- /* A node has the name of its pod, which is this one and a number, in at most 32 characters. */}}
{{- define "macula.name" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name .Chart.Name) (contains .Chart.Name .Release.Name) }}
{{- if regexMatch "^[a-z][-a-z0-9]{0,27}$" $name }}
{{- $name }}
{{- else }}
{{- /* A service's name begins with a letter and has no dots. The hash keeps similar releases apart. */}}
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
