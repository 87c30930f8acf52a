apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "oncewire.labels" . }}
data:
  oncewire.toml: |
    {{- include "oncewire.config" . | nindent 4 }}
