{{- $isCluster := not (empty .Values.nats.urls) }}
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
  replicas: {{ .Values.replicas }}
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
      automountServiceAccountToken: false
      # Service links would add variables that begin with ONCEWIRE_.
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if $isCluster }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ include "oncewire.labels" . }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: oncewire
          image: {{ required "set image to where you pushed it, such as registry.example.com/oncewire:0.1.0" .Values.image | quote }}
          args: [serve]
          env:
            # [::] accepts IPv4 and IPv6, whichever the cluster has.
            - { name: ONCEWIRE_DEFAULT_LISTEN, value: "[::]:7080" }
            - { name: ONCEWIRE_DEFAULT_TLS_LISTEN, value: "[::]:8443" }
            - { name: ONCEWIRE_DEFAULT_ADMIN_LISTEN, value: "[::]:7081" }
            # A variable, so that commands in `kubectl exec` find the file too.
            - { name: ONCEWIRE_CONFIG, value: /etc/oncewire/oncewire.toml }
            {{- if not $isCluster }}
            # A subdirectory, because the volume's top level belongs to root and can also hold backups.
            - { name: ONCEWIRE_DEFAULT_DATA_DIR, value: /data/oncewire }
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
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
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: config, mountPath: /etc/oncewire, readOnly: true }
            - { name: keys, mountPath: /run/secrets/oncewire, readOnly: true }
            {{- if not $isCluster }}
            - { name: data, mountPath: /data }
            {{- end }}
            {{- range $name, $secret := include "oncewire.natsSecrets" . | fromYaml }}
            - { name: {{ $name }}, mountPath: /run/secrets/{{ $name }}, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ .Release.Name }} }
        - name: keys
          secret: { secretName: {{ .Values.secretName }} }
        {{- range $name, $secret := include "oncewire.natsSecrets" . | fromYaml }}
        - name: {{ $name }}
          secret: { secretName: {{ quote $secret }} }
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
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
