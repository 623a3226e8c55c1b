# Per-server overrides, selected as KVORUM_MODE-endpoint-KVORUM_ENDPOINT-server. Cluster mode publishes the
# endpoint on 6379 only on request, because that port could conflict with a local Redis server.

x-server: &server
  extends: {file: server.yml, service: server}

x-closed: &closed
  <<: *server
  environment: {KVORUM_ENDPOINT_PORT: "0"}

x-open-1: &open-1
  <<: *server
  environment: {KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:6379"}
  ports: ["${KVORUM_PUBLISH:-127.0.0.1}:6379:6379"]

x-open-2: &open-2
  <<: *server
  environment: {KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:6380"}
  ports: ["${KVORUM_PUBLISH:-127.0.0.1}:6380:6379"]

x-open-3: &open-3
  <<: *server
  environment: {KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:6381"}
  ports: ["${KVORUM_PUBLISH:-127.0.0.1}:6381:6379"]

services:
  cluster-endpoint-auto-1:
    <<: *server
    environment: {KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7091"}
  cluster-endpoint-auto-2:
    <<: *server
    environment: {KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7092"}
  cluster-endpoint-auto-3:
    <<: *server
    environment: {KVORUM_ENDPOINT_ANNOUNCE: "${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7093"}
  cluster-endpoint-no-1: *closed
  cluster-endpoint-no-2: *closed
  cluster-endpoint-no-3: *closed
  cluster-endpoint-yes-1: *open-1
  cluster-endpoint-yes-2: *open-2
  cluster-endpoint-yes-3: *open-3
  standalone-endpoint-auto-1: *open-1
  standalone-endpoint-auto-2: *open-2
  standalone-endpoint-auto-3: *open-3
  standalone-endpoint-no-1: *closed
  standalone-endpoint-no-2: *closed
  standalone-endpoint-no-3: *closed
  standalone-endpoint-yes-1: *open-1
  standalone-endpoint-yes-2: *open-2
  standalone-endpoint-yes-3: *open-3
  added-endpoint-auto: *server
  added-endpoint-no: *closed
  added-endpoint-yes: *server
