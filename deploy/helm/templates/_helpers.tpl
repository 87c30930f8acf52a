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

{{- /* The clients' URL, and then the Service's names. Both schemes, because `config` or `env` may put TLS on its port. */}}
{{- define "oncewire.publicUrls" -}}
{{- required "set publicUrl to the URL that your clients use, such as https://chat.example.com" .Values.publicUrl }}
{{- $qualified := printf "%s.$(GATEWAY_NAMESPACE)" .Release.Name }}
{{- $hosts := list .Release.Name $qualified (printf "%s.svc" $qualified) (printf "%s.svc.cluster.local" $qualified) }}
{{- /* A URL whose host ends with a number is invalid. */}}
{{- if regexMatch "^([0-9]+|0x[0-9a-f]*)$" .Release.Namespace }}
{{- $hosts = without $hosts $qualified }}
{{- end }}
{{- range $scheme := list "http" "https" }}
{{- range $hosts }},{{ $scheme }}://{{ . }}:7080{{ end }}
{{- end }}
{{- end }}

{{- define "oncewire.config" -}}
{{- if regexMatch "(?m)^\\s*public_urls\\s*=" .Values.config }}
{{- fail "set publicUrl in place of public_urls in config. It takes several URLs, joined by commas" }}
{{- end -}}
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

{{- /* The rest is shared by the pods of gateways and backups. */}}
{{- define "oncewire.podSettings" -}}
automountServiceAccountToken: false
# Service links would add variables that begin with ONCEWIRE_.
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{- define "oncewire.container" -}}
image: {{ required "set image to where you pushed it, such as registry.example.com/oncewire:0.1.0" .Values.image | quote }}
{{- with .Values.envFrom }}
envFrom: {{ toJson . }}
{{- end }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
{{- end }}

{{- define "oncewire.volumes" -}}
- name: config
  configMap: { name: {{ .Release.Name }} }
- name: keys
  secret: { secretName: {{ .Values.secretName }} }
{{- range $name, $secret := include "oncewire.natsSecrets" . | fromYaml }}
- name: {{ $name }}
  secret: { secretName: {{ quote $secret }} }
{{- end }}
{{- with .Values.extraVolumes }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{- define "oncewire.env" -}}
# [::] accepts IPv4 and IPv6, whichever the cluster has.
- { name: ONCEWIRE_DEFAULT_LISTEN, value: "[::]:7080" }
- { name: ONCEWIRE_DEFAULT_TLS_LISTEN, value: "[::]:8443" }
- { name: ONCEWIRE_DEFAULT_ADMIN_LISTEN, value: "[::]:7081" }
- { name: GATEWAY_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
# The setting public_urls. The first is the URL that clients use, and the others let back ends call the Service.
- name: ONCEWIRE_PUBLIC_URL
  value: {{ include "oncewire.publicUrls" . | quote }}
# A variable, so that commands in `kubectl exec` find the file too.
- { name: ONCEWIRE_CONFIG, value: /etc/oncewire/oncewire.toml }
{{- if not .Values.nats.urls }}
# A subdirectory, because the volume's top level belongs to root.
- { name: ONCEWIRE_DEFAULT_DATA_DIR, value: /data/oncewire }
{{- end }}
{{- with .Values.env }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}

{{- define "oncewire.mounts" -}}
- { name: config, mountPath: /etc/oncewire, readOnly: true }
- { name: keys, mountPath: /run/secrets/oncewire, readOnly: true }
{{- if not .Values.nats.urls }}
- { name: data, mountPath: /data }
{{- end }}
{{- range $name, $secret := include "oncewire.natsSecrets" . | fromYaml }}
- { name: {{ $name }}, mountPath: /run/secrets/{{ $name }}, readOnly: true }
{{- end }}
{{- with .Values.extraVolumeMounts }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}
