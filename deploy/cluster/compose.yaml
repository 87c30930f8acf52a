# Three NATS servers, three gateways and a balancer on one machine, with the demo page at http://127.0.0.1:7080/.
#
#   export ONCEWIRE_ACCESS_KEY=$(openssl rand -base64 48)
#   docker compose -f deploy/cluster/compose.yaml up --build
#
# This is for trying things out. For real use, remove --demo and --demo-kill, give NATS a login and TLS, and put each
# NATS server on a machine of its own.
name: oncewire-cluster

x-nats: &nats
  image: nats:2.15.4-alpine
  restart: unless-stopped
  configs: [nats.conf]
  healthcheck:
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:8222/healthz"]
    interval: 2s
    start_period: 1m

# A gateway's name in the cluster is its host name.
x-gateway: &gateway
  build: ../..
  command: [serve, --demo, --demo-kill]
  configs: [oncewire.toml]
  volumes: ["backups:/backups"]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    ONCEWIRE_ACCESS_KEY: ${ONCEWIRE_ACCESS_KEY:?make one with openssl rand -base64 48}
    # Optional: the URL of your proxy. Back ends can still call the balancer, or its port on the host.
    ONCEWIRE_PUBLIC_URL: ${ONCEWIRE_PUBLIC_URL:+${ONCEWIRE_PUBLIC_URL},http://balancer:7080,http://127.0.0.1:7080,http://localhost:7080}
    # A variable, so that commands in `docker compose exec` find the file too.
    ONCEWIRE_CONFIG: /oncewire.toml
  # A gateway exits if the cluster has declared it gone, and must then be restarted.
  restart: unless-stopped
  # The demo page makes a gateway kill itself, which a container's PID 1 can't do.
  init: true
  # The drain time from oncewire.toml, plus 40 s.
  stop_grace_period: 63s
  depends_on:
    nats-1: { condition: service_healthy }
    nats-2: { condition: service_healthy }
    nats-3: { condition: service_healthy }

services:
  nats-1: { <<: *nats, command: [-c, /nats.conf, -n, nats-1], volumes: ["nats-1:/data"] }
  nats-2: { <<: *nats, command: [-c, /nats.conf, -n, nats-2], volumes: ["nats-2:/data"] }
  nats-3: { <<: *nats, command: [-c, /nats.conf, -n, nats-3], volumes: ["nats-3:/data"] }
  gw-1: { <<: *gateway, hostname: gw-1 }
  gw-2: { <<: *gateway, hostname: gw-2 }
  gw-3: { <<: *gateway, hostname: gw-3 }
  balancer:
    image: haproxy:lts-alpine
    restart: unless-stopped
    command: [haproxy, -f, /haproxy.cfg]
    configs: [haproxy.cfg]
    ports: ["127.0.0.1:7080:7080"]
    depends_on: [gw-1, gw-2, gw-3]

configs:
  oncewire.toml: { file: oncewire.toml }
  nats.conf: { file: nats.conf }
  haproxy.cfg: { file: haproxy.cfg }

volumes:
  backups:
  nats-1:
  nats-2:
  nats-3:
