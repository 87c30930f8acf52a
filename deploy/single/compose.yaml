# One gateway with its data on a volume, at http://127.0.0.1:7080. Put a proxy with TLS in front of it.
#
#   export ONCEWIRE_ACCESS_KEY=$(openssl rand -base64 48)
#   docker compose -f deploy/single/compose.yaml up --build
name: oncewire

services:
  gateway:
    build: ../..
    environment:
      ONCEWIRE_ACCESS_KEY: ${ONCEWIRE_ACCESS_KEY:?make one with openssl rand -base64 48}
      # Optional: the URL of your proxy. Back ends can still call this service, or its port on the host.
      ONCEWIRE_PUBLIC_URL: ${ONCEWIRE_PUBLIC_URL:+${ONCEWIRE_PUBLIC_URL},http://gateway:7080,http://127.0.0.1:7080,http://localhost:7080}
      # Optional: a key for the admin page at http://127.0.0.1:7081/admin/.
      ONCEWIRE_ADMIN_KEY: ${ONCEWIRE_ADMIN_KEY:-}
    ports: ["127.0.0.1:7080:7080", "127.0.0.1:7081:7081"]
    volumes: ["data:/data", "backups:/backups"]
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    restart: unless-stopped
    stop_grace_period: 40s

volumes:
  data:
  backups:
