# Five servers for tests with random faults. This file adds two servers, and what three.yml adds, to the file for users:
#
#   docker compose -f deploy/docker/docker-compose.yml -f tests/chaos/five.yml up -d
#   redis-cli -c -p 7500
#
# `cargo xtask chaos --servers 5` starts them, loads them, and causes faults.

x-server: &server
  image: ${KVORUM_IMAGE:-kvorum:latest}
  pull_policy: never
  restart: "no"
  networks: [peers]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  stop_grace_period: 20s
  healthcheck: {test: ["CMD", "kvorum", "healthcheck", "--ready"], interval: 2s, timeout: 3s, retries: 5, start_period: 5m}
  depends_on:
    secret: {condition: service_completed_successfully}

x-five: &five
  KVORUM_SEEDS: kvorum-1:7198,kvorum-2:7298,kvorum-3:7398,kvorum-4:7498,kvorum-5:7598
  KVORUM_BOOTSTRAP: cluster
  # Each server has a replica of each shard, so any two may fail.
  KVORUM_BOOTSTRAP_REPLICAS: "5"

services:
  kvorum-1:
    restart: "no"
    environment: {<<: *five, KVORUM_CLOCK_OFFSET_MS: "${CLOCK_1:-0}"}
  kvorum-2:
    restart: "no"
    environment: {<<: *five, KVORUM_CLOCK_OFFSET_MS: "${CLOCK_2:-0}"}
  kvorum-3:
    restart: "no"
    environment: {<<: *five, KVORUM_CLOCK_OFFSET_MS: "${CLOCK_3:-0}"}

  kvorum-4:
    <<: *server
    hostname: kvorum-4
    environment:
      <<: *five
      KVORUM_ANNOUNCE_HOST: ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}
      KVORUM_PEER_HOST: kvorum-4
      KVORUM_CLUSTER_SECRET_FILE: /etc/kvorum/secret
      KVORUM_BASE_PORT: "7400"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26382"
      KVORUM_CLOCK_OFFSET_MS: "${CLOCK_4:-0}"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7400-74${KVORUM_LAST_PORT:-02}:7400-74${KVORUM_LAST_PORT:-02}"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7499:7499"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26382:26379"
    volumes: ["kvorum-4:/data", "secret:/etc/kvorum:ro"]

  kvorum-5:
    <<: *server
    hostname: kvorum-5
    environment:
      <<: *five
      KVORUM_ANNOUNCE_HOST: ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}
      KVORUM_PEER_HOST: kvorum-5
      KVORUM_CLUSTER_SECRET_FILE: /etc/kvorum/secret
      KVORUM_BASE_PORT: "7500"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26383"
      KVORUM_CLOCK_OFFSET_MS: "${CLOCK_5:-0}"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7500-75${KVORUM_LAST_PORT:-02}:7500-75${KVORUM_LAST_PORT:-02}"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7599:7599"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26383:26379"
    volumes: ["kvorum-5:/data", "secret:/etc/kvorum:ro"]

volumes:
  kvorum-4:
  kvorum-5:
