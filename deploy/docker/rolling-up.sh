#!/bin/sh
# Like `docker compose up`, but recreates one server at a time, and only while all others are ready.
# Usage: rolling-up.sh [--force] [SERVICE...]; the default is all servers, and then the proxy if it runs.
# Run it where you run `docker compose`.
# With --force, it does not wait for the other servers, and so can stop a majority.
set -eu

attempts=${KVORUM_READY_ATTEMPTS:-300}
is_forced=false
if [ "${1:-}" = --force ]; then
    is_forced=true
    shift
fi

compose() {
    if docker compose version >/dev/null 2>&1; then
        docker compose "$@"
    else
        docker-compose "$@"
    fi
}

wait_until_ready() {
    container=$(compose ps --all --quiet "$1")
    attempt=1
    until reason=$(docker exec "$container" kvorum healthcheck --ready 2>&1); do
        if [ "$attempt" -ge "$attempts" ]; then
            echo "$1 is not ready, so no further server is restarted: $reason" >&2
            echo "Repair it, update it alone with '$0 $1', or accept an outage with --force." >&2
            exit 1
        fi
        attempt=$((attempt + 1))
        sleep 1
    done
}

services=$(compose config --services)
servers=$(echo "$services" | grep -E '^kvorum-[0-9]+$' | sort)
selected=${*:-$servers}
for server in $selected; do
    for other in $servers; do
        [ "$other" = "$server" ] || $is_forced || wait_until_ready "$other"
    done
    compose up --detach --no-deps "$server"
done
wait_until_ready "${server:?this project has no Kvorum server}"
if [ $# -eq 0 ] && echo "$services" | grep -qx kvorum-proxy && [ -n "$(compose ps --quiet kvorum-proxy)" ]; then
    compose up --detach --no-deps kvorum-proxy
fi
