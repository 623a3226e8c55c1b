# Three Kvorum servers with three shards, for clients on this machine:
#
#   cargo xtask image && docker compose -f deploy/docker/docker-compose.yml up -d
#   redis-cli -c -p 7100
#   redis-cli -p 26379 SENTINEL MASTERS
#
# Cluster-aware clients connect to each server at the address that the server announces. So each server has different ports,
# and they are published under the same numbers. Clients of Redis Sentinel find the servers at 26379, 26380 and 26381. For
# clients on other machines, first read "Ports" in docs/operating.md, then set both of these variables:
#   KVORUM_PUBLISH        the address of this machine on which the ports are published; 0.0.0.0 for all addresses
#   KVORUM_ANNOUNCE_HOST  the name or address at which clients reach this machine
#
# The servers reach each other by name on their own network. `down` keeps the data, `down -v` removes it.

x-server: &server
  image: ${KVORUM_IMAGE:-kvorum:latest}
  restart: unless-stopped
  networks: [peers]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  read_only: true
  stop_grace_period: 20s
  healthcheck: &health
    test: ["CMD", "/kvorum", "healthcheck"]
    interval: 2s
    timeout: 3s
    retries: 5
    start_period: 30s

services:
  kvorum-1:
    <<: *server
    hostname: kvorum-1
    environment: &environment
      KVORUM_ANNOUNCE_HOST: ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}
      KVORUM_PEER_HOST: kvorum-1
      KVORUM_BASE_PORT: "7100"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26379"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7100-7102:7100-7102"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7199:7199"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26379:26379"
    volumes: ["kvorum-1:/data"]

  kvorum-2:
    <<: *server
    hostname: kvorum-2
    environment:
      <<: *environment
      KVORUM_PEER_HOST: kvorum-2
      KVORUM_BASE_PORT: "7200"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26380"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7200-7202:7200-7202"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7299:7299"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26380:26379"
    volumes: ["kvorum-2:/data"]

  kvorum-3:
    <<: *server
    hostname: kvorum-3
    environment:
      <<: *environment
      KVORUM_PEER_HOST: kvorum-3
      KVORUM_BASE_PORT: "7300"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26381"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7300-7302:7300-7302"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7399:7399"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26381:26379"
    volumes: ["kvorum-3:/data"]

  # Makes the servers a cluster at the first start. At later starts it only reports that the cluster exists.
  init:
    image: ${KVORUM_IMAGE:-kvorum:latest}
    command: ["cluster", "create", "--if-needed", "--servers", "kvorum-1:7198,kvorum-2:7298,kvorum-3:7398"]
    restart: "no"
    networks: [peers]
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    # This container has no data. Without tmpfs, the container engine would create a new volume for it at each start.
    tmpfs: [/data]
    healthcheck:
      disable: true
    depends_on:
      kvorum-1: {condition: service_healthy}
      kvorum-2: {condition: service_healthy}
      kvorum-3: {condition: service_healthy}

networks:
  peers:

volumes:
  kvorum-1:
  kvorum-2:
  kvorum-3:
