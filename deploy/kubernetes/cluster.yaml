# Generated from the chart by ./generate. Copy this file, then set the image and the URLs.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: oncewire
  labels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: oncewire
  labels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
data:
  oncewire.toml: |
    access_key = "{file:/run/secrets/oncewire/access-key}"
    secondary_access_key = "{file:/run/secrets/oncewire/secondary-key}"
    admin_key = "{file:/run/secrets/oncewire/admin-key}"
    store = "nats"
    nats_urls = ["nats://nats-1:4222","nats://nats-2:4222","nats://nats-3:4222"]
    nats_monitor_urls = ["http://nats-1:8222","http://nats-2:8222","http://nats-3:8222"]
    drain_delay_seconds = 5
    drain_seconds = 20
---
# Point your ingress at this service.
apiVersion: v1
kind: Service
metadata:
  name: oncewire
  labels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
spec:
  ipFamilyPolicy: PreferDualStack
  selector: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
  ports:
    - { name: http, port: 7080, targetPort: http }
---
# A headless service that addresses each gateway, for metrics and the admin page. Keep it inside the cluster.
apiVersion: v1
kind: Service
metadata:
  name: oncewire-admin
  labels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
  ports:
    - { name: admin, port: 7081, targetPort: admin }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: oncewire
  labels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
spec:
  serviceName: oncewire-admin
  replicas: 3
  # Pods start together. An update still replaces one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
  template:
    metadata:
      labels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
      annotations:
        # Some keys need a restart, so a new configuration replaces the pods.
        checksum/config: "546104bf9c5f052961bc01f43885dca1626cc1b284f3be1c6f206470e5f3a89a"
        prometheus.io/port: "7081"
        prometheus.io/scrape: "true"
    spec:
      # The drain time, plus 40 s.
      terminationGracePeriodSeconds: 65
      automountServiceAccountToken: false
      # Service links would add variables that begin with ONCEWIRE_.
      enableServiceLinks: false
      imagePullSecrets: []
      nodeSelector: {}
      tolerations: []
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: oncewire, app.kubernetes.io/instance: "oncewire" }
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
          image: "registry.example.com/oncewire:0.1.0"
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 500m
              memory: 1Gi
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          # The gateway derives its limits from the memory that it finds at its start.
          resizePolicy:
            - { resourceName: memory, restartPolicy: RestartContainer }
          env:
            # [::] accepts IPv4 and IPv6, whichever the cluster has.
            - { name: ONCEWIRE_DEFAULT_LISTEN, value: "[::]:7080" }
            - { name: ONCEWIRE_DEFAULT_TLS_LISTEN, value: "[::]:8443" }
            - { name: ONCEWIRE_DEFAULT_ADMIN_LISTEN, value: "[::]:7081" }
            - { name: GATEWAY_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            # The setting public_urls. The first is the URL that clients use, and the others let back ends call the Service.
            - name: ONCEWIRE_PUBLIC_URL
              value: "https://chat.example.com,http://oncewire:7080,http://oncewire.$(GATEWAY_NAMESPACE):7080,http://oncewire.$(GATEWAY_NAMESPACE).svc:7080,http://oncewire.$(GATEWAY_NAMESPACE).svc.cluster.local:7080,https://oncewire:7080,https://oncewire.$(GATEWAY_NAMESPACE):7080,https://oncewire.$(GATEWAY_NAMESPACE).svc:7080,https://oncewire.$(GATEWAY_NAMESPACE).svc.cluster.local:7080"
            # A variable, so that commands in `kubectl exec` find the file too.
            - { name: ONCEWIRE_CONFIG, value: /etc/oncewire/oncewire.toml }
          volumeMounts:
            - { name: config, mountPath: /etc/oncewire, readOnly: true }
            - { name: keys, mountPath: /run/secrets/oncewire, readOnly: true }
      volumes:
        - name: config
          configMap: { name: oncewire }
        - name: keys
          secret: { secretName: oncewire }
