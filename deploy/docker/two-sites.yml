# A primary (site A) and its standby (site B), on networks that do not reach each other. They share the volume `archive`,
# which stands for a bucket. A proxy on port 6378 follows the active site. docs/operate/standby.md has the commands.

x-container: &container
  image: ${KVORUM_IMAGE:-kvorum:latest}
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true

x-server: &server
  <<: *container
  pull_policy: never
  restart: unless-stopped
  depends_on: {secret: {condition: service_completed_successfully}}
  healthcheck: {test: [CMD, kvorum, healthcheck, --ready, --or-standby], interval: 2s, start_period: 5m}

x-settings: &settings
  KVORUM_CLUSTER_SECRET_FILE: /etc/kvorum/secret
  KVORUM_BACKUP_TO: /backups
  KVORUM_BACKUP_LOG: "true"

x-site-a: &site-a
  <<: *settings
  KVORUM_SEEDS: a-1,a-2,a-3
  KVORUM_BOOTSTRAP: cluster

x-site-b: &site-b
  <<: *settings
  KVORUM_SEEDS: b-1,b-2,b-3
  KVORUM_RESTORE_FROM: /backups
  KVORUM_STANDBY: "true"

services:
  # Builds the image, and generates the cluster secret on first start.
  secret:
    <<: *container
    build: {context: ../.., dockerfile: deploy/docker/Dockerfile}
    command: [secret, --if-needed, /data/secret]
    network_mode: none
    healthcheck: {disable: true}
    volumes: ["secret:/data"]

  a-1:
    <<: *server
    environment: {<<: *site-a, KVORUM_ANNOUNCE_HOST: a-1}
    env_file: site-a.env
    networks: [site-a]
    volumes: ["a-1:/data", "archive:/backups", "secret:/etc/kvorum:ro"]

  a-2:
    <<: *server
    environment: {<<: *site-a, KVORUM_ANNOUNCE_HOST: a-2}
    env_file: site-a.env
    networks: [site-a]
    volumes: ["a-2:/data", "archive:/backups", "secret:/etc/kvorum:ro"]

  a-3:
    <<: *server
    environment: {<<: *site-a, KVORUM_ANNOUNCE_HOST: a-3}
    env_file: site-a.env
    networks: [site-a]
    volumes: ["a-3:/data", "archive:/backups", "secret:/etc/kvorum:ro"]

  b-1:
    <<: *server
    environment: {<<: *site-b, KVORUM_ANNOUNCE_HOST: b-1}
    networks: [site-b]
    volumes: ["b-1:/data", "archive:/backups", "secret:/etc/kvorum:ro"]

  b-2:
    <<: *server
    environment: {<<: *site-b, KVORUM_ANNOUNCE_HOST: b-2}
    networks: [site-b]
    volumes: ["b-2:/data", "archive:/backups", "secret:/etc/kvorum:ro"]

  b-3:
    <<: *server
    environment: {<<: *site-b, KVORUM_ANNOUNCE_HOST: b-3}
    networks: [site-b]
    volumes: ["b-3:/data", "archive:/backups", "secret:/etc/kvorum:ro"]

  kvorum-proxy:
    <<: *server
    command: [proxy]
    environment:
      KVORUM_PROXY_SEEDS: a-1,a-2,a-3,b-1,b-2,b-3
      KVORUM_PROXY_BIND: 0.0.0.0
      KVORUM_PROXY_PROTECTED_MODE: "no"
    networks: [site-a, site-b]
    ports: ["127.0.0.1:6378:6379"]
    healthcheck: {test: [CMD, kvorum, healthcheck, --proxy, --ready], interval: 2s, start_period: 5m}

networks:
  site-a:
  site-b:

volumes: {secret: null, archive: null, a-1: null, a-2: null, a-3: null, b-1: null, b-2: null, b-3: null}
