# Adds a fifth server to docker-compose.yml. See "Add a server" in docs/operate/compose.md.

services:
  kvorum-5:
    extends: {file: modes.yml, service: "added-endpoint-${KVORUM_ENDPOINT:-auto}"}
    depends_on: {secret: {condition: service_completed_successfully}}
    hostname: kvorum-5
    environment:
      KVORUM_PEER_HOST: kvorum-5
      KVORUM_BASE_PORT: "7500"
      KVORUM_ANNOUNCE_LAST_PORT: "75${KVORUM_LAST_PORT:-11}"
      KVORUM_SENTINEL_ANNOUNCE_PORT: "26383"
      KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7095"
    ports:
      - "${KVORUM_PUBLISH:-127.0.0.1}:7095:6379"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7500-75${KVORUM_LAST_PORT:-11}:7500-75${KVORUM_LAST_PORT:-11}"
      - "${KVORUM_PUBLISH:-127.0.0.1}:7599:7599"
      - "${KVORUM_PUBLISH:-127.0.0.1}:26383:26379"
    volumes: ["kvorum-5:/data"]

volumes:
  kvorum-5:
