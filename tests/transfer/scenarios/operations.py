"""Rotation mistakes, zones and graceful stops, as an operator sees them."""

import json
import shutil
import subprocess
from typing import Any

from processes import Process, World, wait
from terminal import Terminal


class Servers:
    """One server for each zone letter, with its own credentials. The first three are the seeds."""

    def __init__(self, world: World, zones: str, *flags: Any) -> None:
        self.world, self.zones, self.flags = world, zones, flags
        self.bases = [world.hundred_ports() for _ in zones]
        self.secrets = [world.file(b"1" * 64) for _ in zones]
        self.access = ("--server", f"127.0.0.1:{self.bases[0] + 98}", *self.credentials(0))
        self.processes = [self.start(n) for n in range(len(zones))]
        wait("the cluster", lambda: [it["tenure"] for it in self.status().get("servers", [])] == ["settled"] * len(zones))
        self.wait_until_well()

    def credentials(self, n: int) -> list[Any]:
        return ["--cluster-secret-file", self.secrets[n]]

    def start(self, n: int) -> Process:
        seeds = ",".join(f"127.0.0.1:{base + 98}" for base in self.bases[:3])
        settings = ["--dir", f"data-{n}", "--base-port", self.bases[n], "--sentinel-port", 0, "--zone", self.zones[n]]
        settings += ["--seeds", seeds, "--bootstrap", "cluster", *self.credentials(n)]
        return self.world.kvorum("server", *settings, *self.flags)

    def run(self, *words: Any) -> Process:
        return self.world.kvorum("cluster", *words, *self.access)

    def status(self) -> Any:
        process = self.run("status", "--json")
        return json.loads(process.output()) if process.child.wait() == 0 else {}

    def problem(self, title: str) -> Any:
        return wait(title, lambda: next((it for it in self.status().get("problems", []) if title in it["title"]), None))

    def wait_until_well(self) -> Any:
        return wait("health", lambda: (status := self.status()).get("health") == "well" and not status["to_do"] and status)


class PkiServers(Servers):
    def credentials(self, n: int) -> list[Any]:
        return ["--tls-peer-cert-file", f"{n}.crt", "--tls-peer-key-file", f"{n}.key", "--tls-peer-ca-cert-file", "ca.crt"]


def issue(world: World, file: object, options: str = "") -> None:
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 400"
    command += f" -subj /CN={file} -keyout {file}.key -out {file}.crt {options}"
    subprocess.run(command.split(), cwd=world.dir, check=True, capture_output=True)


def peer_certificates(world: World) -> None:
    """A server notices that its peers reject its client certificate."""
    leaf = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"
    issue(world, "ca")
    for n in range(3):
        issue(world, n, leaf)
    servers = PkiServers(world, "abc")
    issue(world, 1, f"{leaf} -addext extendedKeyUsage=serverAuth")
    assert servers.problem("server 2 do not match those of servers 1 and 3")["kind"] == "peer-trust-mismatch"


def certificates(world: World) -> None:
    """A lost name or purpose is an outage, also after a restart, until the operator accepts it."""

    def install(name: str, purpose: str) -> None:
        issue(world, "a", f"-addext subjectAltName={name} -addext extendedKeyUsage={purpose}")

    tls = ("--tls", "required", "--tls-cert-file", "a.crt", "--tls-key-file", "a.key")
    install("IP:127.0.0.1", "serverAuth")
    assert "lacks" not in world.kvorum("config", "check", "--dir", ".", *tls).finish()
    servers = Servers(world, "a", *tls)
    wait("the history", (history := world.dir / "data-0/certificate-history.txt").exists)
    install("DNS:other.example", "clientAuth")
    world.kvorum("config", "check", "--dir", ".", *tls).finish("lacks the name 127.0.0.1", "lacks the purpose serverAuth")
    assert servers.problem("lacks the name 127.0.0.1")["level"] == "bad"
    servers.processes[0].kill()
    servers.start(0)
    wait("the problem", lambda: servers.problem("lacks the purpose")["level"] == "bad")
    history.unlink()
    wait("the advice", lambda: servers.problem("lacks the purpose")["level"] == "advice")


def secrets(world: World) -> None:
    """A server that has missed a rotation is named before and after its restart."""
    servers = Servers(world, "abc")
    servers.secrets[2].write_text("2" * 64)
    assert servers.problem("credentials of server 3")["kind"] == "peer-trust-mismatch"
    servers.processes[2].kill()
    servers.start(2)
    servers.problem("Server 3 is running, but locked out")
    shutil.copy(servers.secrets[0], servers.secrets[2])
    servers.wait_until_well()


def zones(world: World) -> None:
    """Leaders prefer a zone, giving up zone tolerance needs consent, and a majority survives SIGTERM."""
    servers = Servers(world, "abcb", "--shutdown-quorum-wait", 600)
    servers.run("prefer-zone", "x").finish('no server is in zone "x"', code=1)
    servers.run("prefer-zone", "c").finish()
    wait("the choice", lambda: servers.status()["choices"]["leader_zone"] == "c")
    preferred = {int(shard["replicas"][0]["addr"].split(":")[1]) - shard["id"] for shard in servers.wait_until_well()["shards"]}
    assert preferred == {servers.bases[2]}
    for command in [("leave", "--id", 3), ("replicas", "--count", 2)]:
        declined = Terminal(world, "cluster", *command, *servers.access)
        declined.expect("Continue anyway")
        declined.press("\n")
        assert "gives up zone tolerance" in declined.finish(code=1)

    for n in (1, 3):
        servers.processes[n].kill()
    servers.problem("Zone b is down (servers 2 and 4)")
    servers.processes[2].child.terminate()
    servers.processes[2].expect("delaying the shutdown")
    servers.processes[0].child.terminate()
    for n in (0, 2):
        servers.processes[n].finish()
