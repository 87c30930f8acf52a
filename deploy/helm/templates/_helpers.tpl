{{- define "oncewire.labels" -}}
{ app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: {{ quote .Release.Name }} }
{{- end }}

{{- define "oncewire.config" -}}
public_urls = [{{ required "set publicUrl to the URL that your clients use, such as https://chat.example.com" .Values.publicUrl | quote }}]
access_key = "{file:/run/secrets/oncewire/access-key}"
secondary_access_key = "{file:/run/secrets/oncewire/secondary-key}"
admin_key = "{file:/run/secrets/oncewire/admin-key}"
{{- if .Values.nats.urls }}
store = "nats"
nats_urls = {{ toJson .Values.nats.urls }}
nats_monitor_urls = {{ toJson .Values.nats.monitorUrls }}
{{- if .Values.nats.allowUncheckedSync }}
allow_unchecked_sync = true
{{- else if lt (len .Values.nats.monitorUrls) (len .Values.nats.urls) }}
{{- fail "set nats.monitorUrls to the monitoring port of every NATS server, or skip the check of sync_interval with nats.allowUncheckedSync" }}
{{- end }}
drain_delay_seconds = {{ .Values.drain.delaySeconds }}
drain_seconds = {{ .Values.drain.seconds }}
{{- end }}
{{- with .Values.config }}
{{ . }}
{{- end }}
{{- end }}
