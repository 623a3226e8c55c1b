# Per-server overrides selected by KVORUM_MODE. Only standalone mode publishes port 6379, which could conflict
# with a local Redis server.

x-cluster: &cluster
  environment: {KVORUM_LEADER_PORT: "0"}

x-standalone: &standalone
  environment: {KVORUM_LEADER_PORT: "6379"}

services:
  cluster-1: *cluster
  cluster-2: *cluster
  cluster-3: *cluster
  standalone-1:
    <<: *standalone
    ports: ["${KVORUM_PUBLISH:-127.0.0.1}:6379:6379"]
  standalone-2:
    <<: *standalone
    ports: ["${KVORUM_PUBLISH:-127.0.0.1}:6380:6379"]
  standalone-3:
    <<: *standalone
    ports: ["${KVORUM_PUBLISH:-127.0.0.1}:6381:6379"]
