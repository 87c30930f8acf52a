{{- $isCluster := not (empty .Values.nats.urls) }}
{{- /* A single gateway writes its backups itself, when the Job asks it to. */}}
{{- $writesBackups := and (not $isCluster) .Values.backups.claimName }}
{{- if and (not $isCluster) (gt (int .Values.replicas) 1) }}
{{- fail "gateways with their own disks share no messages: set nats.urls, or replicas to 1" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "oncewire.labels" . }}
spec:
  serviceName: {{ .Release.Name }}-admin
  replicas: {{ if .Values.backups.restore }}0{{ else }}{{ .Values.replicas }}{{ end }}
  # Pods start together. An update still replaces one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{ include "oncewire.labels" . }}
  template:
    metadata:
      labels: {{ include "oncewire.labels" . }}
      annotations:
        # Some keys need a restart, so a new configuration replaces the pods.
        checksum/config: {{ include "oncewire.config" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      # The drain time, plus 40 s.
      terminationGracePeriodSeconds: {{ add 40 (ternary (add .Values.drain.delaySeconds .Values.drain.seconds) 0 $isCluster) }}
      {{- include "oncewire.podSettings" . | nindent 6 }}
      {{- if $isCluster }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ include "oncewire.labels" . }}
      {{- end }}
      containers:
        - name: oncewire
          args: [serve]
          ports:
            - { name: http, containerPort: 7080 }
            - { name: admin, containerPort: 7081 }
          # /livez also responds during a long start, so there is no startup probe.
          livenessProbe:
            httpGet: { path: /livez, port: admin }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /api/health, port: admin }
            periodSeconds: 2
            timeoutSeconds: 2
          {{- include "oncewire.container" . | nindent 10 }}
          # The gateway derives its limits from the memory that it finds at its start.
          resizePolicy:
            - { resourceName: memory, restartPolicy: RestartContainer }
          env:
            {{- include "oncewire.env" . | nindent 12 }}
          volumeMounts:
            {{- include "oncewire.mounts" . | nindent 12 }}
            {{- if $writesBackups }}
            - { name: backups, mountPath: /backups }
            {{- end }}
      volumes:
        {{- include "oncewire.volumes" . | nindent 8 }}
        {{- if $writesBackups }}
        - { name: backups, persistentVolumeClaim: { claimName: {{ quote .Values.backups.claimName }} } }
        {{- end }}
  {{- if not $isCluster }}
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
  {{- end }}
