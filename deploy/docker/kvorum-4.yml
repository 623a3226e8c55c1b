# Adds a fourth server to docker-compose.yml. See "Add a server" in docs/operate/compose.md.

services:
  kvorum-4:
    extends: {file: modes.yml, service: "added-endpoint-${KVORUM_ENDPOINT:-auto}"}
    depends_on: {secret: {condition: service_completed_successfully}}
    hostname: kvorum-4
    environment:
      KVORUM_PEER_HOST: kvorum-4
      KVORUM_BASE_PORT: "7400"
      KVORUM_ANNOUNCE_LAST_PORT: "74${KVORUM_LAST_PORT:-11}"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26382"
      KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7094"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7094:6379"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7400-74${KVORUM_LAST_PORT:-11}:7400-74${KVORUM_LAST_PORT:-11}"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7499:7499"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26382:26379"
    volumes: ["kvorum-4:/data"]

volumes:
  kvorum-4:
