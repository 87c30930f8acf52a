{{- define "oncewire.labels" -}}
{ app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: {{ quote .Release.Name }} }
{{- end }}

{{- /* Maps the names of volumes to the Secrets for NATS. Whole volumes, because a subPath is not renewed. */}}
{{- define "oncewire.natsSecrets" -}}
{{- with .Values.nats.credentialsSecret }}
nats-credentials: {{ quote . }}
{{- end }}
{{- with .Values.nats.caSecret }}
nats-ca: {{ quote . }}
{{- end }}
{{- with .Values.nats.certificateSecret }}
nats-certificate: {{ quote . }}
{{- end }}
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
{{- if .Values.nats.credentialsSecret }}
nats_credentials = "/run/secrets/nats-credentials/nats.creds"
{{- end }}
{{- if .Values.nats.caSecret }}
nats_tls_ca = "/run/secrets/nats-ca/ca.crt"
{{- end }}
{{- if .Values.nats.certificateSecret }}
nats_tls_cert = "/run/secrets/nats-certificate/tls.crt"
nats_tls_key = "/run/secrets/nats-certificate/tls.key"
{{- end }}
{{- with .Values.nats.prefix }}
nats_prefix = {{ quote . }}
{{- end }}
{{- with .Values.gatewaySets }}
{{- if not (hasKey . $.Values.nats.prefix) }}
{{- fail "set nats.prefix to one of the keys of gatewaySets" }}
{{- end }}
gateway_sets = [
{{- range $prefix, $hubs := . }}
  { nats_prefix = {{ quote $prefix }}, hubs = {{ toJson $hubs }} },
{{- end }}
]
{{- end }}
drain_delay_seconds = {{ .Values.drain.delaySeconds }}
drain_seconds = {{ .Values.drain.seconds }}
{{- else if .Values.gatewaySets }}
{{- fail "gatewaySets needs a cluster: set nats.urls" }}
{{- end }}
{{- with .Values.config }}
{{ . }}
{{- end }}
{{- end }}
