# Values for two sets of gateways. Install deploy/helm once for each set, with the same values and the same Secret:
#   helm install ow    deploy/helm --values deploy/sets/values.yaml --set nats.prefix=ow
#   helm install games deploy/helm --values deploy/sets/values.yaml --set nats.prefix=games
# In nginx.conf, each upstream then has one server, the set's service: ow:7080 and games:7080.
image: registry.example.com/oncewire:0.1.0
publicUrl: https://chat.example.com
replicas: 2

nats:
  urls: ["nats://nats-1:4222", "nats://nats-2:4222", "nats://nats-3:4222"]
  monitorUrls: ["http://nats-1:8222", "http://nats-2:8222", "http://nats-3:8222"]

# Add trusted_proxies and client_address_from to `config`, as deploy/helm/values.yaml shows, to pass on the clients' addresses.

gatewaySets:
  ow: ["*"]
  games: ["game*"]
