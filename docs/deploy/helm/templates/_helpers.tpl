{{- define "oncewire.labels" -}}
{ app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: {{ quote .Release.Name }} }
{{- end }}

{{- define "oncewire.config" -}}
public_urls = [{{ required "set publicUrl to what your clients dial, such as https://chat.example.com" .Values.publicUrl | quote }}]
access_key = "{file:/run/secrets/oncewire/access-key}"
secondary_access_key = "{file:/run/secrets/oncewire/secondary-key}"
admin_key = "{file:/run/secrets/oncewire/admin-key}"
{{- if .Values.nats.urls }}
store = "nats"
nats_urls = {{ toJson .Values.nats.urls }}
nats_monitor_urls = {{ toJson .Values.nats.monitorUrls }}
drain_delay_seconds = {{ .Values.drain.delaySeconds }}
drain_seconds = {{ .Values.drain.seconds }}
{{- end }}
{{- with .Values.config }}
{{ . }}
{{- end }}
{{- end }}
