"""Runs the manual's commands for deploy/docker/two-sites.yml, under a project name of its own.

Usage: two_sites.py IMAGE COMPOSE…, where COMPOSE is the command that runs Compose. Needs redis-py and port 6378.
"""

import os
import sys

import redis
from shell import PREFIX, ROOT, Failed, check, manual_block, run, wait

IMAGE, COMPOSE = sys.argv[1], " ".join(sys.argv[2:])


def sh(script):
    script = script.replace("compose exec", "compose exec -T").replace("docker compose", COMPOSE)
    return run("bash", "-eo", "pipefail", "-c", script.replace("sites_", f"{PREFIX}_"))


def follow(step):
    return sh(manual_block("operate/standby.md", step))


def advance(step):
    """Checks that the proxy has the value of the previous step, and stores this one's."""
    try:
        client = redis.Redis(port=6378, socket_timeout=10)
        check(int(client.get("step") or 0) in (step - 1, step), "the value is lost")
        client.set("step", step)
    except redis.RedisError as error:
        raise Failed(error) from None


def main():
    os.chdir(ROOT)
    os.environ.update(COMPOSE_FILE="deploy/docker/two-sites.yml", COMPOSE_PROJECT_NAME=PREFIX, KVORUM_IMAGE=IMAGE)
    try:
        sh("docker compose up --detach")
        wait("site A", lambda: advance(1))
        wait("the standby", lambda: sh("docker compose exec b-1 kvorum standby status"))
        follow("switch over")
        wait("site B", lambda: advance(2))
        follow("make standby")
        sh("docker compose up --detach")
        wait("the new standby", lambda: sh("docker compose exec a-1 kvorum standby status"))
        follow("switch back")
        wait("site A again", lambda: advance(3))
    except Exception:
        print(sh("docker compose logs --no-color --tail 20"))
        raise
    finally:
        sh("docker compose down --volumes --timeout 1")
        sh("sed -i /^KVORUM_/d deploy/docker/site-a.env")


if __name__ == "__main__":
    main()
