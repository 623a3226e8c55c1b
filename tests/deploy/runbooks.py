#!/usr/bin/env python3
"""Runs the manual's runbooks on hosts with the layout of the package.

Usage: tests/deploy/runbooks.py BINARY. Needs root, dpkg, ip, openssl and redis-cli. The hosts are namespaces on an
isolated network, and change nothing on this machine.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from shell import ROOT, check, manual_block, refusal, run, wait

REDIS = "REDISCLI_AUTH=$(cat /etc/kvorum/password) redis-cli -e -c -p 7100"
KEYS = ["a", "b", "c"]  # one in each shard


class Host:
    def __init__(self, number: int, folder: str, binary: Path) -> None:
        self.name = f"db{number}"
        self.process = subprocess.Popen(
            ["unshare", "--mount", "--net", "--uts", "--pid", "--kill-child", "sh", "-c",
             'read -r pid _ </proc/self/stat; echo "$pid"; exec "$@"', "sh",
             ROOT / "tests/deploy/host.sh", self.name, tempfile.mkdtemp(dir=folder), binary],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.pid = self.process.stdout.readline().strip()
        check(self.process.stdout.readline() == "ready\n", f"{self.name} did not boot")
        link = f"veth{self.pid}"
        run("ip", "link", "add", link, "type", "veth", "peer", "name", "eth0", "netns", self.pid)
        run("ip", "link", "set", link, "master", "switch", "up")
        self.sh(f"ip link set lo up; ip link set eth0 address 02:00:00:00:00:0{number} up")
        self.sh(f"ip address add 10.0.0.{number}/24 dev eth0")
        self.configure('disk-reserve-bytes = "128mb"')

    def sh(self, script: str) -> str:
        return run("nsenter", "--target", self.pid, "--mount", "--net", "--uts", "--pid", "env", "-i", "--chdir=/root",
                   "PATH=/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/bin", "timeout", "180", "bash", "-ec", script)

    def follow(self, page: str, step: str, examples: dict[str, str] | None = None) -> str:
        """Runs a block of the manual, with real values in place of its examples."""
        script = manual_block(page, step)
        for example, value in (examples or {}).items():
            check(example in script, f"{page} lacks {example}")
            script = script.replace(example, value)
        print(f"{self.name}# {script}", flush=True)
        return self.sh(script)

    def configure(self, *lines: str) -> None:
        for line in lines:
            self.sh(f"echo '{line}' >> /etc/kvorum/kvorum.toml")

    def copy_to(self, other: "Host", path: str, target: str) -> None:
        """Copies as scp does: the copy belongs to root."""
        run("cp", "--recursive", f"/proc/{self.pid}/root{path}", f"/proc/{other.pid}/root{target}")

    def power_off(self) -> None:
        self.process.communicate()


class Site:
    """The running hosts. The operator works on db1."""

    def __init__(self, folder: str, binary: Path) -> None:
        self.folder = folder
        self.binary = binary
        self.first = Host(1, folder, binary)
        self.hosts = {1: self.first}
        self.value = ""

    def others(self) -> list[Host]:
        return [host for host in self.hosts.values() if host is not self.first]

    def install(self, number: int, has_seeds: bool = True) -> None:
        host = self.hosts[number] = Host(number, self.folder, self.binary)
        for file in ["secret", "password"]:
            self.first.copy_to(host, f"/etc/kvorum/{file}", "/root")
        host.follow("deploy/hosts.md", "start", {} if has_seeds else {"seeds =": "#", "bootstrap =": "#"})

    def lose(self, number: int) -> None:
        self.hosts.pop(number).power_off()

    def status(self) -> dict:
        return json.loads(self.first.sh("kvorum cluster status --json"))

    def id_of(self, number: int) -> int:
        return next(server["id"] for server in self.status()["servers"] if server["peer"] == f"db{number}:7198")

    def write(self, value: str) -> None:
        self.value = value
        for key in KEYS:
            wait("a write succeeds", lambda key=key: self.first.sh(f"{REDIS} set {key} {value} | grep -x OK"))

    def verify(self) -> None:
        """Waits until exactly the running hosts form a healthy cluster with three replicas of the data."""
        def is_healthy() -> None:
            status = self.status()
            peers = sorted(server["peer"] for server in status["servers"])
            check(status["health"] == "well" and peers == [f"db{n}:7198" for n in sorted(self.hosts)], status)
            for shard in status["shards"]:
                check(sorted(replica["role"] for replica in shard["replicas"]) == ["follower", "follower", "leader"], status)
            for host in self.hosts.values():
                host.sh("kvorum healthcheck --ready")
            for key in KEYS:
                check(self.first.sh(f"{REDIS} get {key}") == self.value, f"{key} is lost")

        wait("the cluster is healthy", is_healthy)
        check("NOAUTH" in refusal(lambda: self.first.sh("redis-cli -e -p 7100 get b")), "no password is needed")
        said = refusal(lambda: self.first.sh("runuser -u nobody -- kvorum cluster status"))
        check("--cluster-secret-file" in said, said)


def install(site: Site) -> None:
    site.first.follow("deploy/hosts.md", "secrets")
    site.first.follow("deploy/hosts.md", "start")
    site.install(2)
    site.install(3)
    site.write("installed")
    site.verify()
    site.first.sh("test $(stat -c %U /proc/$(cat /run/kvorum.pid)) = kvorum")
    said = refusal(lambda: site.first.sh("nsenter --mount --target $(cat /run/kvorum.pid) mkdir /var/lib/other"))
    check("Read-only file system" in said, said)


def rotate_certificates(site: Site) -> None:
    def issue(host: Host, days: int) -> None:
        host.sh(f"openssl req -newkey ed25519 -nodes -subj /CN={host.name} -addext subjectAltName=DNS:{host.name} -keyout new.key"
                f" -out new.csr && openssl x509 -req -in new.csr -signkey new.key -copy_extensions copy -days {days} -out new.crt")

    for host in site.hosts.values():
        issue(host, 0)
        host.sh("install -o kvorum new.crt /etc/kvorum/server.crt; install -o kvorum new.key /etc/kvorum/server.key")
        host.sh(f"{REDIS} config set tls optional tls-cert-file /etc/kvorum/server.crt tls-key-file /etc/kvorum/server.key")
        host.sh(f"{REDIS} config rewrite")

    def reports_all() -> None:
        status = site.status()
        check(status["health"] == "bad" and json.dumps(status).count("certificate-expired") == 3, status)

    wait("status reports every server's certificate", reports_all)
    check("expired at" in refusal(lambda: site.first.follow("operate/certificates.md", "rotate certificate")), "no cause is named")
    for host in site.hosts.values():
        issue(host, 365)
        host.follow("operate/certificates.md", "rotate certificate")
        wait("the new certificate is served", lambda host=host: host.sh(f"{REDIS} --tls --cacert new.crt ping"))


def rotate_secret(site: Site) -> None:
    def reloads() -> list[int]:
        return [len(re.findall("reloaded the TLS.*peers", host.sh("cat /run/journal"))) for host in site.hosts.values()]

    for file, owner in [("/etc/kvorum/fresh", "kvorum"), ("fresh", "root")]:
        check(site.first.sh(f"kvorum secret {file} >&2; stat -c '%U %a' {file}") == f"{owner} 600", f"wrong owner of {file}")
    for step in manual_block("operate/certificates.md", "rotate secret").splitlines():
        before = reloads()
        site.first.sh(step)
        for host in site.others():
            site.first.copy_to(host, "/etc/kvorum/secret", "/root")
            host.follow("deploy/security.md", "install secret")
        wait("all servers reload", lambda before=before: check(all(map(int.__gt__, reloads(), before)), before))
    said = refusal(lambda: site.first.sh("kvorum cluster status --cluster-secret-file /root/secret"))
    check("cluster secret mismatch" in said, said)


def restore(site: Site) -> None:
    [backup] = re.findall(r"Backup (/backups/\S+)", site.first.sh("kvorum backup --server db1:7198 --to /backups"))
    site.first.sh(f"{REDIS} set a overwritten")
    for host in site.hosts.values():
        host.follow("recover/disaster.md", "set aside")
    said = site.first.follow("recover/restore.md", "restore", {"/backups/NAME": backup})
    [printed] = re.findall(r"(kvorum restore .*) FILE", said)
    [documented] = re.findall(r"kvorum restore .*", manual_block("recover/restore.md", "restore"), re.DOTALL)
    for host in site.others():
        site.first.copy_to(host, "/backups", "/")
        host.follow("recover/restore.md", "restore", {documented: f"{printed} /etc/kvorum/kvorum.toml", "/backups/NAME": backup})
    for host in site.hosts.values():
        host.sh("systemctl start kvorum; rm -r /var/lib/kvorum.old")


def recover_from_disaster(site: Site) -> None:
    site.lose(2)
    for host in site.hosts.values():
        host.follow("recover/disaster.md", "set aside")
    site.hosts[3].copy_to(site.first, "/var/lib/kvorum.old", "/var/lib/kvorum.server-3")
    site.first.follow("recover/disaster.md", "inspect")
    site.first.follow("recover/disaster.md", "recover")
    for host in site.hosts.values():
        host.sh("systemctl start kvorum; rm -r /var/lib/kvorum.*")
    site.install(2)


def replace_at_the_same_address(site: Site) -> None:
    site.lose(3)
    site.install(3)


def replace_at_a_new_address(site: Site) -> None:
    dead = site.id_of(2)
    site.lose(2)
    site.install(4, has_seeds=False)
    # `remove` fails until the server counts as down, and `status` until its replicas are rebuilt.
    for command in manual_block("recover/replace-server.md", "replace").replace("--id 2", f"--id {dead}").splitlines():
        wait(command, lambda command=command: site.first.sh(command))


def recover_shards(site: Site) -> None:
    for spare in [5, 6]:
        site.install(spare, has_seeds=False)
        wait("the server joins", lambda spare=spare: site.first.sh(f"kvorum cluster join --new db{spare}:7198 --no-rebalance"))
    site.verify()
    lost = [site.id_of(3), site.id_of(4)]
    site.lose(3)
    site.lose(4)
    shards = {"--shard 1": "--shard 0,1,2"}
    plan = wait("the plan is shown", lambda: site.first.follow("recover/shard.md", "plan", shards))
    stopped = ",".join(map(str, sorted(lost)))
    check(f"--confirm-stopped {stopped} " in plan, plan)
    site.first.follow("recover/shard.md", "recover shard", {**shards, "4,5": stopped})
    for server in lost:
        wait("the server is removed", lambda server=server: site.first.sh(f"kvorum cluster remove --id {server}"))
    wait("replicas are rebalanced", lambda: site.first.sh("kvorum cluster rebalance"))
    site.verify()
    site.first.sh("kvorum backup --to /backups")


def main() -> None:
    if os.getpid() != 1:
        os.execvp("unshare", ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", sys.executable, "-B", *sys.argv])
    # The first process of a namespace ignores signals without a handler.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    run("ip", "link", "add", "switch", "up", "type", "bridge")
    with tempfile.TemporaryDirectory() as folder:
        site = Site(folder, Path(sys.argv[1]).resolve())
        try:
            install(site)
            for runbook in [rotate_certificates, rotate_secret, restore, recover_from_disaster,
                            replace_at_the_same_address, replace_at_a_new_address, recover_shards]:
                site.write(runbook.__name__)
                runbook(site)
                site.verify()
                print(f"{runbook.__name__}: ok", flush=True)
        except Exception:
            for host in site.hosts.values():
                print(f"log of {host.name}:\n{host.sh('touch /run/journal; tail -n 15 /run/journal')}", file=sys.stderr)
            raise
        finally:
            for host in site.hosts.values():
                host.power_off()


if __name__ == "__main__":
    main()
