# Headless service for discovery. Its SRV records list all nodes, including those that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "macula.name" . }}-nodes
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "macula.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "macula.selector" . | nindent 4 }}
  ports:
    - name: macula
      port: {{ .Values.service.port }}
      protocol: UDP
    - name: tunnel
      port: {{ .Values.service.port }}
      protocol: TCP
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "macula.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "macula.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "macula.selector" . | nindent 4 }}
  ports:
    - name: macula
      port: {{ .Values.service.port }}
      protocol: UDP
    - name: tunnel
      port: {{ .Values.service.port }}
      protocol: TCP
