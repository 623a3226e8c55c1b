# What KVORUM_MODE adds to each server of docker-compose.yml. Only standalone mode publishes 6379, which a Redis on this
# machine may use.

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
