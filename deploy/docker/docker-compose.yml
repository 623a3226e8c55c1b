# Three Kvorum servers, for clients on this machine and in other containers. From the root of the checkout:
#
#   docker compose up --build --wait
#   redis-cli -c -p 7100
#   docker compose exec kvorum-1 kvorum cluster status
#
# `down` keeps the data, `down -v` removes it. docs/deploy/docker.md has the variables and links the runbooks.
#
# Cluster-aware clients connect to each server at the address that the server announces. So each server has different ports,
# and they are published under the same numbers. The servers reach each other by name on a private network, authenticate
# with a secret generated on first start, and create the cluster once all three are running.

services:
  # Generates the cluster secret on first start.
  secret:
    image: ${KVORUM_IMAGE:-kvorum:latest}
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    build:
      context: ../..
      dockerfile: deploy/docker/Dockerfile
      args: {BUILDER: "${KVORUM_BUILDER:-rust:1.100.1-bookworm}", PROFILE: "${KVORUM_PROFILE:-release}", KVORUM_BUILD_COMMIT: null}
    command: ["secret", "--if-needed", "/data/secret"]
    restart: "no"
    network_mode: none
    healthcheck: {disable: true}
    volumes: ["secret:/data"]

  kvorum-1:
    extends: {file: modes.yml, service: "${KVORUM_MODE:-cluster}-endpoint-${KVORUM_ENDPOINT:-auto}-1"}
    depends_on: {secret: {condition: service_completed_successfully}}
    hostname: kvorum-1
    environment:
      KVORUM_PEER_HOST: kvorum-1
      KVORUM_BASE_PORT: "7100"
      KVORUM_ANNOUNCE_LAST_PORT: "71${KVORUM_LAST_PORT:-11}"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26379"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7091:6379"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7100-71${KVORUM_LAST_PORT:-11}:7100-71${KVORUM_LAST_PORT:-11}"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7199:7199"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26379:26379"
    volumes: ["kvorum-1:/data"]

  kvorum-2:
    extends: {file: modes.yml, service: "${KVORUM_MODE:-cluster}-endpoint-${KVORUM_ENDPOINT:-auto}-2"}
    depends_on: {secret: {condition: service_completed_successfully}}
    hostname: kvorum-2
    environment:
      KVORUM_PEER_HOST: kvorum-2
      KVORUM_BASE_PORT: "7200"
      KVORUM_ANNOUNCE_LAST_PORT: "72${KVORUM_LAST_PORT:-11}"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26380"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7092:6379"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7200-72${KVORUM_LAST_PORT:-11}:7200-72${KVORUM_LAST_PORT:-11}"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7299:7299"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26380:26379"
    volumes: ["kvorum-2:/data"]

  kvorum-3:
    extends: {file: modes.yml, service: "${KVORUM_MODE:-cluster}-endpoint-${KVORUM_ENDPOINT:-auto}-3"}
    depends_on: {secret: {condition: service_completed_successfully}}
    hostname: kvorum-3
    environment:
      KVORUM_PEER_HOST: kvorum-3
      KVORUM_BASE_PORT: "7300"
      KVORUM_ANNOUNCE_LAST_PORT: "73${KVORUM_LAST_PORT:-11}"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26381"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7093:6379"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7300-73${KVORUM_LAST_PORT:-11}:7300-73${KVORUM_LAST_PORT:-11}"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7399:7399"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26381:26379"
    volumes: ["kvorum-3:/data"]

networks:
  peers:

volumes:
  secret:
  kvorum-1:
  kvorum-2:
  kvorum-3:
  kvorum-backups:
