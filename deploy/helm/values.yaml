# Required. There is no public image: build it, and push it to your registry.
image: ""
imagePullSecrets: []

# Required. The URL that your clients use, such as https://chat.example.com. More may follow, joined by commas.
# The chart adds the names of its Service, for back ends in the cluster.
publicUrl: ""

# A Secret that you create, with the entries access-key, secondary-key and admin-key.
# All its entries appear in /run/secrets/oncewire.
secretName: oncewire

# With NATS servers, of version 2.15.4 or later, the gateways form a cluster and need no volume.
# Without them there is one gateway.
nats:
  urls: []
  # The prefix of the streams and subjects. Empty means ow.
  prefix: ""
  # One for each server, such as http://nats-1:8222. A gateway checks there that NATS runs with `sync_interval: always`.
  monitorUrls: []
  # Start without that check.
  allowUncheckedSync: false
  # The names of Secrets that you create. A gateway reads renewed ones when it reconnects.
  # With the entry nats.creds, a user's credentials file.
  credentialsSecret: ""
  # With the entry ca.crt, the authority of the servers' certificates.
  caSecret: ""
  # With the entries tls.crt and tls.key, a client certificate.
  certificateSecret: ""
replicas: 1

# Divides the hubs among several releases on the same NATS servers. Maps each release's nats.prefix to the hubs that it creates.
# See deploy/sets/values.yaml and docs/operations/sets.md.
gatewaySets: {}

# In a cluster, a stopping gateway waits delaySeconds for the ingress to notice, then closes its sockets gradually.
drain:
  delaySeconds: 5
  seconds: 20

# The volume of a single gateway. An empty class means the default one.
storage:
  size: 10Gi
  className: ""

# See docs/operations/containers.md.
backups:
  # A PersistentVolumeClaim that you create. Each backup is a directory in it, and nothing deletes old ones.
  claimName: ""
  # When to back up, such as "0 3 * * *". Empty means only when you create a Job from the CronJob.
  schedule: ""
  # The name of a backup. While it is set, the gateways are stopped, and a Job replaces their data with that backup.
  restore: ""
  # More flags for both commands, such as --drop-retained in a cluster.
  flags: []

# More lines for oncewire.toml. For example:
#   trusted_proxies = ["10.244.0.0/16"]
#   client_address_from = "x-forwarded-for"
config: ""

# More variables and volumes for the containers of gateways and backups, written as in a pod. For example:
#   env: [{ name: HTTPS_PROXY, value: "http://proxy:3128" }]
env: []
envFrom: []
extraVolumes: []
extraVolumeMounts: []

# The gateway derives its limits on messages and sockets from the memory limit: 1Gi allows about 30,000 clients.
# See docs/operations/sizing.md. Change the request and the limit together.
resources:
  requests: { cpu: 500m, memory: 1Gi }
  limits: { memory: 1Gi }

# For the Service that your ingress uses. A cloud's load balancer may read its health check and timeouts there.
serviceAnnotations: {}

podAnnotations:
  prometheus.io/scrape: "true"
  prometheus.io/port: "7081"
nodeSelector: {}
tolerations: []
