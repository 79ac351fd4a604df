apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "macula.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "macula.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ include "macula.name" . }}-nodes
  # Start all pods in parallel, because nodes need each other to become ready.
  podManagementPolicy: Parallel
  # A pod reports ready before it has caught up with the group, so delay the next update.
  minReadySeconds: 10
  selector:
    matchLabels: {{- include "macula.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "macula.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | default 60 | int }}
      automountServiceAccountToken: false
      # Service link variables would start with MACULA_ and be mistaken for configuration.
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      containers:
        - name: macula
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          {{- $isLocal := eq .Values.image.repository "macula/macula" }}
          imagePullPolicy: {{ .Values.image.pullPolicy | default (ternary "Never" "IfNotPresent" $isLocal) }}
          args: [start, --config, "/etc/macula/$(MACULA_NODE_NAME).toml"]
          env:
            - name: MACULA_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Selects the node that the probes query.
            - name: MACULA_NODE
              value: $(MACULA_NODE_NAME)
            {{- with .Values.ticket }}
            {{- if .secretName }}
            - name: MACULA_BOOTSTRAP_TICKET
              valueFrom:
                secretKeyRef:
                  name: {{ .secretName | quote }}
                  key: {{ .key | quote }}
            {{- end }}
            {{- end }}
            {{- include "macula.variables" . | trim | nindent 12 }}
          ports:
            - name: macula
              containerPort: {{ .Values.service.port }}
              protocol: UDP
            - name: tunnel
              containerPort: {{ .Values.service.port }}
              protocol: TCP
          startupProbe:
            exec:
              command: [/macula_ctl, health, --live]
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          livenessProbe:
            exec:
              command: [/macula_ctl, health, --live]
            periodSeconds: 20
            timeoutSeconds: 10
          readinessProbe:
            exec:
              command: [/macula_ctl, health, --ready]
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /data
            - name: configuration
              mountPath: /etc/macula
              readOnly: true
            {{- if .Values.certificates.secretName }}
            - name: certificates
              mountPath: /certificates
              readOnly: true
            {{- end }}
      volumes:
        - name: configuration
          configMap:
            name: {{ include "macula.name" . }}
        {{- with .Values.certificates.secretName }}
        - name: certificates
          secret:
            secretName: {{ . | quote }}
            defaultMode: 0440
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        # Spread the pods, so that one machine failure does not take down several voters.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "macula.selector" . | nindent 20 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
