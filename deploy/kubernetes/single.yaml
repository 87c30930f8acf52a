# Generated from the chart by ./generate. Copy this file, then set the image and the URLs.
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
  replicas: 1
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
        checksum/config: "ec3675e14e8e175d74ff0554c9e932421f4794707f0f10c587215f8aedf2dd0c"
        prometheus.io/port: "7081"
        prometheus.io/scrape: "true"
    spec:
      # The drain time, plus 40 s.
      terminationGracePeriodSeconds: 40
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
            # A subdirectory, because the volume's top level belongs to root.
            - { name: ONCEWIRE_DEFAULT_DATA_DIR, value: /data/oncewire }
          volumeMounts:
            - { name: config, mountPath: /etc/oncewire, readOnly: true }
            - { name: keys, mountPath: /run/secrets/oncewire, readOnly: true }
            - { name: data, mountPath: /data }
      volumes:
        - name: config
          configMap: { name: oncewire }
        - name: keys
          secret: { secretName: oncewire }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
