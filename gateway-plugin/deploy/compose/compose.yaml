# A mesh of three gateways with identical settings. Run these commands next to this file, with your workers' URLs:
#
#   covey init config --seed covey --worker http://10.0.0.10:8000,http://10.0.0.11:8000
#   mkdir state
#   COVEY_USER=$(id -u) docker compose up --detach
#
# Other services in this project can then use http://covey:8080/v1. `docker compose ps` shows the ports on the host, and
# `docker compose exec covey covey status` shows the mesh. To resize the mesh, add `--scale covey=5` to `up`.
# A Prometheus in this project can use config/covey.prometheus.yml, which scrapes all gateways and loads the alert rules.
#
# Draining or adding a worker needs an admin token. Create one before `up`, and pass `--token-file /etc/covey/admin.token`
# to `covey workers`:
#
#   (umask 077; openssl rand -hex 32 > config/admin.token)
#   printf '[admin]\ntoken_file = "admin.token"\n' >> config/covey.toml
services:
  covey:
    image: localhost/covey
    command: [gateway, --config=/etc/covey/covey.toml, --listen=0.0.0.0:8080, --admin-listen=0.0.0.0:9080]
    environment:
      # Overrides `state_dir`, which would be inside the read-only mount.
      COVEY_STATE_DIR: /var/lib/covey
    # Only the owner of the secret file may read it. The same user must be able to write to ./state.
    user: "${COVEY_USER:-65532}"
    volumes:
      - ./config:/etc/covey:ro
      # The gateways share this directory, and it outlives `docker compose down`. A named volume, or a directory that
      # Docker creates, would belong to root.
      - type: bind
        source: ./state
        target: /var/lib/covey
        bind: {create_host_path: false}
    # Each container gets free ports on the host's loopback interface. The mesh port stays inside the project's network.
    ports:
      - "127.0.0.1::8080"
      - "127.0.0.1::9080"
    deploy:
      replicas: 3
    restart: unless-stopped
    # A gateway exits as soon as its requests have finished, and waits for them for up to an hour.
    stop_grace_period: 62m
