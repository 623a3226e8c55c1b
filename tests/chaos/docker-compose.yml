# The fault tests of jepsen/README.md, on a machine without Rust:
#
#   docker compose -f tests/chaos/docker-compose.yml run --build --rm chaos
#   docker compose -f tests/chaos/docker-compose.yml run --rm chaos test --workload bank --faults kill,clock --servers 5
#
# The exit code is the verdict, and the reports appear in tests/chaos/reports. The servers are processes in this one container,
# so it needs no privileges and no access to the container engine. The faults `loss` and `full-disk` need root on a host.

services:
  chaos:
    build:
      context: ../..
      dockerfile: tests/chaos/Dockerfile
      args:
        BUILDER: ${KVORUM_BUILDER:-rust:1.95.0-bookworm}
        BASE: ${KVORUM_CHAOS_BASE:-debian:bookworm-slim}
        PROFILE: ${KVORUM_PROFILE:-release}
    command: ["test", "--workload", "register,append", "--faults", "kill,pause,partition,restart,wipe,clock"]
    init: true
    network_mode: none
    security_opt: ["no-new-privileges:true"]
    volumes: ["./reports:/data/jepsen"]
