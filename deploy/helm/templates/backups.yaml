{{- /* A pod that runs `oncewire log` with these `args`. Its labels keep it out of the gateways' services. */}}
{{- define "oncewire.logPod" -}}
metadata:
  labels: { app.kubernetes.io/name: oncewire-backups, app.kubernetes.io/instance: {{ quote .Release.Name }} }
spec:
  restartPolicy: Never
  {{- include "oncewire.podSettings" . | nindent 2 }}
  {{- if and (not .Values.nats.urls) (not .Values.backups.restore) }}
  # It shares both volumes with the gateway.
  affinity:
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{ include "oncewire.labels" . }}
  {{- end }}
  containers:
    - name: oncewire
      args: {{ toJson (concat .args .Values.backups.flags) }}
      {{- include "oncewire.container" . | nindent 6 }}
      env:
        - name: JOB_NAME
          valueFrom: { fieldRef: { fieldPath: "metadata.labels['job-name']" } }
        {{- include "oncewire.env" . | nindent 8 }}
      volumeMounts:
        {{- include "oncewire.mounts" . | nindent 8 }}
        - { name: backups, mountPath: /backups }
  volumes:
    {{- include "oncewire.volumes" . | nindent 4 }}
    - { name: backups, persistentVolumeClaim: { claimName: {{ quote .Values.backups.claimName }} } }
    {{- if not .Values.nats.urls }}
    - { name: data, persistentVolumeClaim: { claimName: data-{{ .Release.Name }}-0 } }
    {{- end }}
{{- end }}

{{- $context := dict "Release" .Release "Values" .Values }}
{{- if not .Values.backups.claimName }}
{{- if or .Values.backups.schedule .Values.backups.restore }}
{{- fail "set backups.claimName to the PersistentVolumeClaim for backups" }}
{{- end }}
{{- else if .Values.backups.restore }}
{{- $args := list "log" "restore" "--create" "--replace" "--from" (printf "/backups/%v" .Values.backups.restore) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-restore
  labels: {{ include "oncewire.labels" . }}
spec:
  # The command refuses until the gateways have stopped, and a retry finishes an interrupted restore.
  backoffLimit: 6
  template:
    {{- include "oncewire.logPod" (set $context "args" $args) | nindent 4 }}
{{- else }}
{{- $args := list "log" "backup" "--to" "/backups/$(JOB_NAME)" }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{ include "oncewire.labels" . }}
spec:
  schedule: {{ .Values.backups.schedule | default "@daily" | quote }}
  suspend: {{ empty .Values.backups.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # A retry would be refused, because its directory is not empty.
      backoffLimit: 0
      template:
        {{- include "oncewire.logPod" (set $context "args" $args) | nindent 8 }}
{{- end }}
