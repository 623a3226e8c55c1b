# What all servers have in common. modes.yml extends this service, and the servers extend those of modes.yml.

services:
  server:
    image: ${KVORUM_IMAGE:-kvorum:latest}
    # The service `secret` builds or pulls the image for all services.
    pull_policy: never
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    networks:
      peers: {aliases: [kvorum]}
    stop_grace_period: 20s
    healthcheck:
      test: ["CMD", "kvorum", "healthcheck", "--ready"]
      interval: 2s
      timeout: 3s
      retries: 5
      start_period: 5m
    volumes: ["secret:/etc/kvorum:ro", "${KVORUM_BACKUP_VOLUME:-kvorum-backups}:/backups"]
    env_file:
      - backup.env
      - ${KVORUM_ENV_FILE:-server.env}
      - passthrough.env
      # The default only repeats the previous file, because Compose 1.29 has no optional ones.
      - ${KVORUM_SECRETS_FILE:-./passthrough.env}
    environment:
      KVORUM_ANNOUNCE_HOST: ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}
      KVORUM_INTERNAL_CLIENTS: ${KVORUM_INTERNAL_CLIENTS:-auto}
      KVORUM_SEEDS: kvorum-1:7198,kvorum-2:7298,kvorum-3:7398
      KVORUM_BOOTSTRAP: ${KVORUM_MODE:-cluster}
      KVORUM_CLUSTER_SECRET_FILE: /etc/kvorum/secret
      KVORUM_LAUNCHER: compose
      # The name of `endpoint-port` that older images understand too.
      KVORUM_ENDPOINT_PORT: "6379"
      # Variables without a value are passed through from .env or the host environment.
      KVORUM_PUBLISH:
      KVORUM_HTTP_AUTH:
      KVORUM_HTTP_KEY_BROWSER:
      KVORUM_ANNOUNCE_CHECK:
      KVORUM_SERVER_MEMORY:
      KVORUM_MAXMEMORY:
      KVORUM_MAXMEMORY_POLICY:
      KVORUM_DATABASE_MAXMEMORY:
      KVORUM_DATABASE_MAXMEMORY_POLICY:
      KVORUM_LOG_LEVEL:
