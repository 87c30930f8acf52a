{{- if gt (int .Values.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "oncewire.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "oncewire.labels" . }}
{{- end }}
