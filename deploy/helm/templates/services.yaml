# Point your ingress at this service.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "oncewire.labels" . }}
  {{- with .Values.serviceAnnotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{ include "oncewire.labels" . }}
  ports:
    - { name: http, port: 7080, targetPort: http }
---
# A headless service that addresses each gateway, for metrics and the admin page. Keep it inside the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-admin
  labels: {{ include "oncewire.labels" . }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ include "oncewire.labels" . }}
  ports:
    - { name: admin, port: 7081, targetPort: admin }
