"""Runs the manual's Docker commands on a copy of deploy/docker, under a project name of its own.

Usage: docker_manual.py IMAGE. Needs Docker, Compose, openssl, redis-py and the Compose file's default ports.
"""

import json
import os
import re
import shutil
import socket
import ssl
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import redis
from docker_clients import KEYS, Clients, ask, check_keys, connect
from shell import PREFIX, ROOT, Failed, check, refusal, run, wait
from stranger import walk_container

IMAGE = sys.argv[1]
HOST = Clients(inside=False)
PLAIN = redis.Redis(*HOST.endpoint(1))
ROLLING_UP = "deploy/docker/rolling-up.sh"


@cache
def compose_program():
    try:
        run("docker", "compose", "version")
    except Failed:
        return "docker-compose"
    return "docker compose"


def sh(script):
    script = re.sub(r"docker compose (exec|run)", r"\g<0> -T", script)
    script = script.replace("docker compose", compose_program()).replace("docker_", f"{PREFIX}_")
    return run("bash", "-eo", "pipefail", "-c", script)


def follow(step, replacements=None):
    """Runs the block that follows `<!-- step -->`, with the example's values replaced."""
    pages = ("deploy/docker.md", "operate/compose.md", "recover/compose.md")
    text = "".join((ROOT / "docs" / page).read_text() for page in pages)
    [script] = re.findall(rf"<!-- {step} -->\n```sh\n(.*?)```", text, re.DOTALL)
    if replacements:
        script = re.sub("|".join(map(re.escape, replacements)), lambda found: replacements[found[0]], script)
    return sh(script)


def container(service):
    labels = (f"--filter=label=com.docker.compose.{label}" for label in (f"project={PREFIX}", f"service={service}"))
    return run("docker", "ps", "--all", "--quiet", *labels)


def kvorum(arguments):
    return run("docker", "exec", container("kvorum-1"), "kvorum", *arguments.split())


def status():
    return json.loads(kvorum("cluster status --json"))


def settled(servers):
    def attempt():
        now = status()
        check(now["health"] == "well" and not now["to_do"], (now["problems"], now["to_do"]))
        check([server["tenure"] for server in now["servers"]] == ["settled"] * servers, now["servers"])
        check(all(len(shard["replicas"]) == 3 for shard in now["shards"]), now["shards"])
        return now

    return wait(f"{servers} healthy servers", attempt)


def servers_by_shard(now):
    ids = {server["base_port"] // 100: server["id"] for server in now["servers"]}
    return {shard["id"]: {ids[int(replica["addr"].split(":")[1]) // 100] for replica in shard["replicas"]}
            for shard in now["shards"]}


def check_replicated():
    for shard in status()["shards"]:
        check(len({replica["applied"] for replica in shard["replicas"]}) == 1, shard)


def problem(title, remedies=1):
    def attempt():
        problems = status()["problems"]
        found = [problem for problem in problems if title in problem["title"] and len(problem["remedies"]) == remedies]
        check(found, problems)
        return found[0]

    return wait(title, attempt)


def in_container(*command):
    """Runs this machine's Python in a container on the servers' network."""
    folders = {"/usr", "/lib", "/lib64", sys.prefix, sys.base_prefix, str(ROOT / "tests/deploy")}
    mounts = [f"--volume={folder}:{folder}:ro" for folder in folders if Path(folder).exists()]
    return run("docker", "run", "--rm", "--user=0", "--no-healthcheck", f"--network={PREFIX}_peers", *mounts,
               f"--entrypoint={sys.executable}", IMAGE, *command)


def clients(*checks):
    script = ROOT / "tests/deploy/docker_clients.py"
    wait("clients on the host", lambda: run(sys.executable, script, "host", *checks), 60)
    wait("clients in a container", lambda: in_container(script, "container", *checks), 60)


def retry(action, *arguments):
    """Repeats idempotent commands, which can time out on a loaded machine."""

    def attempt():
        try:
            return action(*arguments)
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            raise Failed(error) from None

    return wait(action.__name__, attempt, 90)


def single_server():
    name = f"{PREFIX}-single"
    try:
        run("docker", "run", "--detach", "--name", name, "--network=none", IMAGE)
        notices = sh(f"docker cp {name}:/usr/share/doc/kvorum/copyright - | tar -xO")
        check("GNU LESSER GENERAL PUBLIC LICENSE" in notices, "the image has no licence notices")
        for command in (f"docker logs {name} 2>&1", f"docker exec {name} kvorum healthcheck"):
            wait("advice", lambda command=command: check("KVORUM_STANDALONE=yes" in sh(command), command))
        run("docker", "rm", "--force", "--volumes", name)
        follow("single", {"--name kvorum": f"--name {name}", "kvorum-data": name, " kvorum\n": f" {IMAGE}\n"})
        wait("port 6379", lambda: check(ask(("127.0.0.1", 6379), "MSET a 1 b 2") == "OK", "no write"))
        check(wait("health", lambda: run("docker", "exec", name, "kvorum", "healthcheck")) == "", "needless advice")
        check(ask(("127.0.0.1", 6379), "CONFIG SET requirepass a-long-password") == "OK", "no password")
        walk_container("the image", name, 5)
    finally:
        run("docker", "rm", "--force", "--volumes", name)
        run("docker", "volume", "rm", "--force", name)


def first_start():
    sh("docker compose up --detach")
    settled(3)
    for key in KEYS:
        retry(PLAIN.set, key, key)
    clients("data", "replies", "events")

    subscriber = connect(HOST.sentinel(1))
    subscriber.send_command("SUBSCRIBE", "+set")
    subscriber.read_response()
    in_container("-c", "import redis; redis.Redis('kvorum-1', 26379).sentinel_set('shard-0', 'parallel-syncs', 2)")
    HOST.check_addresses(subscriber.read_response())


def more_shards():
    plan = follow("add-shards")
    check("7105, 7205, 7305" in plan, plan)
    rejected = refusal(lambda: kvorum("cluster add-shard --count 7"))
    check("KVORUM_LAST_PORT=12" in rejected and len(settled(3)["shards"]) == 6, rejected)
    clients("data")


def wrong_variables():
    sh("KVORUM_LAST_PORT=02 KVORUM_MODE=standalone docker compose up --detach --no-deps kvorum-3")
    check(problem("Port 7305")["level"] == "bad", "unreachable shards are an outage")
    problem("The mode configured")
    retry(check_keys, redis.Redis("127.0.0.1", 6381))


def stopped_server():
    before = [container(f"kvorum-{number}") for number in (1, 2, 3)]
    run("docker", "kill", before[2])
    start, remove = (remedy["command"] for remedy in problem("is down", remedies=2)["remedies"])
    check(remove.startswith("docker compose exec kvorum-1 kvorum cluster remove"), remove)
    stopped = refusal(lambda: sh(f"KVORUM_READY_ATTEMPTS=2 KVORUM_LAST_PORT=20 {ROLLING_UP}"))
    check("kvorum-3 is not ready" in stopped, stopped)
    sh(start)
    problem("Port 7305")
    check(before == [container(f"kvorum-{number}") for number in (1, 2, 3)], "a container was recreated")


def broken_start():
    before = [container(f"kvorum-{number}") for number in (2, 3)]
    stopped = refusal(lambda: sh(f"KVORUM_READY_ATTEMPTS=2 KVORUM_MAXMEMORY=invalid {ROLLING_UP}"))
    check("kvorum-1 is not ready" in stopped, stopped)
    sh(f"{ROLLING_UP} --force kvorum-2")
    check(before == [container(f"kvorum-{number}") for number in (2, 3)], "a second server was stopped")
    sh(ROLLING_UP)
    settled(3)


def rotate_secret():
    def secret():
        return sh(f"docker cp {container('kvorum-1')}:/etc/kvorum/secret - | tar -xO")

    old = secret()
    follow("rotate-secret")
    check(old not in secret(), "the old secret is still trusted")
    sh("docker compose restart kvorum-2")
    settled(3)


def rolling_change():
    # One rolling restart applies both recipes.
    follow("schedule", {ROLLING_UP: ""})
    with ThreadPoolExecutor() as pool:
        rolling = pool.submit(follow, "more-ports")
        while not rolling.done():
            running = run("docker", "ps", "--quiet", f"--filter=label=com.docker.compose.project={PREFIX}")
            check(len(running.split()) >= 2, "two servers were down at once")
            time.sleep(0.5)
        rolling.result()
    check("The mode configured" not in str(settled(3)["problems"]), "the advice remains")
    wait("a plan for 13 shards", lambda: kvorum("cluster add-shard --count 7 --dry-run"))
    wait("a scheduled backup", lambda: kvorum("restore --from /backups --verify"))


def backup_and_restore():
    old = status()["cluster_id"]
    follow("backup")
    retry(PLAIN.flushall)
    follow("import")
    retry(HOST.data)
    follow("restore")
    check(settled(3)["cluster_id"] != old, "the old cluster survived")
    retry(HOST.data)


def disaster_recovery():
    old = status()["cluster_id"]
    # The backups lack this value, so `restore-from` cannot be what brings it back.
    retry(PLAIN.set, "recent", 1)
    wait("replication", check_replicated)
    follow("disaster")
    wait("the data", lambda: check(ask(HOST.endpoint(3), "GET recent") == "1", "missing"))
    follow("replace")
    check(settled(3)["cluster_id"] != old, "the old cluster survived")
    retry(PLAIN.delete, "recent")
    retry(HOST.data)


def replace_server():
    old = {server["id"] for server in status()["servers"]}
    follow("replace")
    wait("a new ID", lambda: check({server["id"] for server in status()["servers"]} - old, old))
    settled(3)
    retry(check_keys, redis.Redis(*HOST.endpoint(2)))


def more_servers():
    follow("add-server")
    settled(4)
    follow("add-server", {"kvorum-4": "kvorum-5"})
    follow("proxy")
    hosting = set().union(*servers_by_shard(settled(5)).values())
    check(len(hosting) == 5, hosting)
    clients("data", "five_seeds", "proxy")


def recover_shard():
    now = settled(5)
    services = {server["id"]: server["peer"].split(":")[0] for server in now["servers"]}
    placement = servers_by_shard(now)
    lost = sorted(server for server in placement[0] if services[server] != "kvorum-1")[:2]
    shards = ",".join(str(shard) for shard, servers in placement.items() if servers.issuperset(lost))
    values = {"kvorum-4": services[lost[0]], "kvorum-5": services[lost[1]], "--shard 1": f"--shard {shards}",
              "4,5": f"{lost[0]},{lost[1]}"}
    wait("replication", check_replicated)
    run("docker", "kill", *(container(services[server]) for server in lost))
    plan = wait("the plan", lambda: follow("plan-recovery", values))
    check(f"--confirm-stopped {values['4,5']}" in plan, plan)
    follow("recover-shard", values)
    check(settled(5)["cluster_id"] == now["cluster_id"], "another cluster")
    clients("data")


def issue(name, *options):
    run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "365",
        "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.crt", *options)


def install_certificate():
    issue("server", "-CA", "ca.crt", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE",
          "-addext", "subjectAltName=IP:127.0.0.1,DNS:kvorum," + ",".join(f"DNS:kvorum-{n}" for n in range(1, 6)))
    follow("certificates")


def certificates():
    def is_served():
        for number in range(1, 6):
            served = ssl.get_server_certificate(HOST.endpoint(number), ca_certs="ca.crt")
            check(served == Path("server.crt").read_text(), f"server {number} has another certificate")

    issue("ca", "-addext", "keyUsage=keyCertSign")
    install_certificate()
    follow("tls")
    is_served()
    with socket.create_connection(HOST.seed(1), 30) as plaintext:
        plaintext.sendall(b"PING\r\n")
        check(plaintext.recv(100).startswith(b"-DENIED"), "plaintext is accepted")
    client = redis.Redis(*HOST.endpoint(1), ssl=True, ssl_ca_certs="ca.crt", socket_timeout=60)
    connection = client.client_id()
    install_certificate()
    wait("the new certificate", is_served)
    retry(check_keys, client)
    check(client.client_id() == connection, "the rotation closed a connection")


def password():
    def ping(secret):
        return redis.Redis(*HOST.endpoint(1), ssl=True, ssl_ca_certs="ca.crt", password=secret, socket_timeout=60).ping()

    sh("echo KVORUM_REQUIREPASS=from-dotenv >> .env")
    check("KVORUM_REQUIREPASS: from-dotenv" in sh("docker compose config"), "a password in .env is ignored")
    follow("password")
    secret = Path("deploy/docker/secrets.env").read_text().strip().removeprefix("KVORUM_REQUIREPASS=")
    for file in run("grep", "-rl", secret, ".").splitlines():
        check(file.removeprefix(".") in (ROOT / ".gitignore").read_text().splitlines(), f"Git does not ignore {file}")
    sh(ROLLING_UP)
    retry(ping, secret)


STEPS = [single_server, first_start, more_shards, wrong_variables, stopped_server, rolling_change, broken_start, rotate_secret,
         *[backup_and_restore, disaster_recovery, replace_server] * 2, more_servers, recover_shard, recover_shard,
         certificates, password]


def main():
    for name in [name for name in os.environ if name.startswith(("KVORUM_", "COMPOSE_"))]:
        del os.environ[name]
    os.environ.update(COMPOSE_PROJECT_NAME=PREFIX, KVORUM_IMAGE=IMAGE)
    shutil.copytree(ROOT / "deploy/docker", "deploy/docker", ignore=shutil.ignore_patterns("secrets.env"))
    shutil.copy(ROOT / ".env", ".env")
    # Avoids spurious elections on a loaded machine.
    Path("deploy/docker/server.env").write_text("KVORUM_ELECTION_TIMEOUT_MAX_MS=2000\n")
    # Another project with the same name, whose container must survive all recipes.
    Path("other.yml").write_text(json.dumps({"services": {"proxy": {"image": IMAGE, "network_mode": "none"}}}))
    try:
        sh("docker compose --file other.yml up --no-start")
        bystander = container("proxy")
        for step in STEPS:
            began = time.monotonic()
            step()
            run("docker", "inspect", bystander)
            print(f"{step.__name__}: ok after {time.monotonic() - began:.0f} s", flush=True)
    except Exception:
        print(sh("docker compose logs --no-color --tail 20"))
        raise
    finally:
        sh("docker compose down --volumes --timeout 1; docker compose --file other.yml down --volumes")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        main()
