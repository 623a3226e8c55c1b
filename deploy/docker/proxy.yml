# Adds a proxy on port 6378, which hides the failure of any server. From the root of the checkout:
#
#   docker compose -f deploy/docker/docker-compose.yml -f deploy/docker/proxy.yml up --build --wait
#   redis-cli -p 6378
#
# Containers on the `peers` network connect to kvorum-proxy:6379. The proxy needs no volume and no secret.

services:
  # Not `proxy`, which could replace a container of another project named `docker`.
  kvorum-proxy:
    image: ${KVORUM_IMAGE:-kvorum:latest}
    pull_policy: never
    command: ["proxy"]
    restart: unless-stopped
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    networks: [peers]
    environment:
      KVORUM_PROXY_SEEDS: kvorum-1:7100,kvorum-2:7200,kvorum-3:7300
      KVORUM_PROXY_INTERNAL_CLIENTS: ${KVORUM_INTERNAL_CLIENTS:-subnet}
      # Without internal clients, the servers announce published ports that a container may be unable to reach.
      KVORUM_PROXY_UPSTREAM_ADDRESSES: >-
        ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7100=kvorum-1:7100,
        ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7200=kvorum-2:7200,
        ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:7300=kvorum-3:7300
      KVORUM_PROXY_ENDPOINT_ANNOUNCE: ${KVORUM_ANNOUNCE_HOST:-127.0.0.1}:6378
      # Passed on only if it is set.
      KVORUM_PROXY_ENDPOINT_ORDER:
      # Clients of a published port are remote to the container. KVORUM_PUBLISH limits who reaches it.
      KVORUM_PROXY_BIND: 0.0.0.0
      KVORUM_PROXY_PROTECTED_MODE: "no"
    ports: ["${KVORUM_PUBLISH:-127.0.0.1}:6378:6379"]
    healthcheck:
      test: ["CMD", "kvorum", "healthcheck", "--proxy", "--ready"]
      interval: 2s
      start_period: 5m
    # This service builds or pulls the image.
    depends_on:
      secret: {condition: service_completed_successfully}
