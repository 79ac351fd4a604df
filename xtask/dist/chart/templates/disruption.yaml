apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "macula.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "macula.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.disruptionBudget.maxUnavailable }}
  selector:
    matchLabels: {{- include "macula.selector" . | nindent 6 }}
