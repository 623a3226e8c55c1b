#!/usr/bin/env python3
"""Installs the Helm chart in a real control plane, and runs its pods as containers.

Needs root, Docker, an image of Kvorum, and on the PATH: helm, kubectl, etcd, kube-apiserver, kube-controller-manager,
kube-scheduler (1.34 or later), openssl and redis-cli.
"""

import argparse
import base64
import json
import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from control_plane import Api, control_plane
from nodes import ZONE, container_of, nodes
from shell import ROOT, Failed, check, network, refusal, run, wait

CHART = ROOT / "deploy/helm/kvorum"
# Four nodes in one zone, so that an even spread over nodes is not one over zones.
ZONES = {"a1": "a", "a2": "a", "a3": "a", "a4": "a", "b1": "b", "b2": "b", "c1": "c", "c2": "c"}


@dataclass
class Release:
    """A release with the name `kvorum`, in a namespace that enforces the pod security standard `restricted`."""

    api: Api
    namespace: str
    image: str

    def __post_init__(self) -> None:
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": self.namespace, "labels": labels}})

    def tool(self, program: str, *arguments: str | Path) -> str:
        return run(program, f"--kubeconfig={self.api.kubeconfig}", f"--namespace={self.namespace}", *arguments)

    def get(self, *what: str) -> Any:
        return json.loads(self.tool("kubectl", "get", "--output=json", *what))

    def pods(self) -> list[Any]:
        return list(self.get("pods")["items"])

    def apply(self, *values: str) -> None:
        """Installs or upgrades, and waits until all pods are ready."""
        repository, tag = self.image.rsplit(":", 1)
        sets = [f"--set={value}" for value in [f"image.repository={repository}", f"image.tag={tag}", *values]]
        run("helm", "lint", "--strict", CHART, *sets)
        try:
            self.tool("helm", "upgrade", "--install", "--wait", "--timeout=4m", "kvorum", CHART, *sets)
        except Failed:
            for pod in self.pods():
                print(pod["metadata"]["name"], pod["status"], run("sh", "-c", 'docker logs --tail=20 "$0" 2>&1 || true', container_of(pod)))
            raise

    def uninstall(self) -> None:
        self.tool("helm", "uninstall", "kvorum")
        wait("the pods are gone", lambda: check(not self.pods(), "they are not"))

    def kvorum(self, *arguments: str) -> str:
        return run("docker", "exec", container_of(self.get("pod", "kvorum-0")), "kvorum", *arguments)

    def wait_until_well(self, servers: int) -> Any:
        def status() -> Any:
            self.kvorum("cluster", "status")
            status = json.loads(self.kvorum("cluster", "status", "--json"))
            check(len(status["servers"]) == servers, status)
            check(len(self.endpoints()) == servers, "the Service lacks a server")
            return status

        return wait(f"{servers} servers and no problem", status)

    def endpoints(self, service: str = "kvorum") -> list[list[str]]:
        """The addresses to which a Service for clients leads, as options of redis-cli."""
        slices = self.get("endpointslices", f"--selector=kubernetes.io/service-name={service}")["items"]
        return [["-h", endpoint["addresses"][0], "-p", str(part["ports"][0]["port"])]
                for part in slices for endpoint in part["endpoints"] or [] if endpoint["conditions"]["ready"]]

    def redis(self, endpoint: list[str], *arguments: str) -> str:
        password = base64.b64decode(self.get("secret", "kvorum")["data"]["password"]).decode()
        return run("redis-cli", "-e", "--no-auth-warning", "-a", password, *endpoint, *arguments)

    def evict(self, pod: str) -> None:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        self.api.call("POST", f"/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction", eviction)


def wrong_values_are_refused() -> None:
    for value, cause in [("servers=2", "at least cluster.replicas"), ("cluster.mode=sentinel", "mode"), ("image.repository=", "image.repository")]:
        template = ["helm", "template", str(CHART), "--set=image.repository=kvorum", f"--set={value}"]
        said = refusal(partial(run, *template))
        check(cause in said.split("exit code")[1], said)
    print("wrong values are refused")


def standalone(release: Release) -> None:
    def count_everywhere(before: int, servers: int) -> None:
        release.wait_until_well(servers)
        counts = [int(release.redis(endpoint, "incr", "count")) for endpoint in release.endpoints()]
        check(counts == list(range(before + 1, before + servers + 1)), counts)

    release.apply()
    count_everywhere(0, 3)
    check("NOAUTH" in refusal(lambda: run("redis-cli", "-e", *release.endpoints()[0], "get", "count")), "no password is needed")
    zones = sorted(ZONES[pod["spec"]["nodeName"]] for pod in release.pods())
    check(zones == ["a", "b", "c"], zones)
    print("three servers in three zones form a cluster, and each endpoint of the Service accepts writes")

    wait("an eviction is allowed", lambda: release.evict("kvorum-1"))
    check("disruption budget" in refusal(lambda: release.evict("kvorum-2")), "two servers can be evicted at once")
    print("the disruption budget allows one eviction")

    secret = release.get("secret", "kvorum")["data"]
    release.apply("settings.maxmemory=1073741824", "servers=4")
    count_everywhere(3, 4)
    check("1073741824" in release.redis(release.endpoints()[0], "config", "get", "maxmemory"), "the setting does not count")
    release.uninstall()
    release.apply("servers=4")
    count_everywhere(7, 4)
    check(release.get("secret", "kvorum")["data"] == secret, "the Secret has changed")
    print("data and Secret survive a rolling update, and a new installation")
    release.uninstall()


def cluster_with_tls(release: Release, folder: Path) -> None:
    key, certificate = folder / "tls.key", folder / "tls.crt"
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=kvorum", "-keyout", key, "-out", certificate,
        "-addext", "basicConstraints=critical,CA:FALSE", "-addext", f"subjectAltName=DNS:*.kvorum-servers.{release.namespace}.svc.cluster.local")
    release.tool("kubectl", "create", "secret", "tls", "tls", f"--key={key}", f"--cert={certificate}")
    values = ["cluster.mode=cluster", "tls.existingSecret=tls", "endpoint.enabled=true"]
    release.apply(*values)
    first = {pod["metadata"]["uid"] for pod in release.pods()}

    release.apply(*values, "servers=6")
    status = release.wait_until_well(6)
    check(first < {pod["metadata"]["uid"] for pod in release.pods()}, "growing has restarted a pod")
    for pod in release.pods():
        [server] = [server for server in status["servers"] if server["host"].startswith(pod["metadata"]["name"] + ".")]
        check(server["zone"] == ZONES[pod["spec"]["nodeName"]], f"{server} lacks the label {ZONE} of its node")
    for endpoint in release.endpoints():
        check("cluster_state:ok" in release.redis(endpoint, "--tls", "--cacert", str(certificate), "cluster", "info"), endpoint)
        refusal(partial(release.redis, endpoint, "ping"))
    print("a cluster with TLS grows to six servers without a restart, and each knows its zone")

    check({endpoint[-1] for endpoint in release.endpoints()} == {"7100"}, "the first Service has another target")
    for endpoint in release.endpoints("kvorum-endpoint"):
        release.redis(endpoint, "--tls", "--cacert", str(certificate), "mset", "a", "1", "b", "2", "c", "3")
    check(len(release.endpoints("kvorum-endpoint")) == 6, "the endpoint Service lacks a server")
    release.tool("kubectl", "apply", "--dry-run=server", "--warnings-as-errors", "--filename", CHART.parent / "proxy-sidecar.yaml")
    print("the endpoint Service reaches all shards, and the API server accepts the sidecar example")

    [last] = [server for server in status["servers"] if server["host"].startswith("kvorum-5.")]
    wait("the last server may leave", lambda: release.kvorum("cluster", "leave", "--id", str(last["id"])))
    wait("it has left", lambda: check(len(json.loads(release.kvorum("cluster", "status", "--json"))["servers"]) == 5, "it has not"))
    release.apply(*values, "servers=5")
    release.tool("kubectl", "delete", "pvc", "data-kvorum-5")
    release.wait_until_well(5)
    print("it shrinks as the manual says")

    release.apply(*values, "servers=5", "settings.tls-ca-cert-file=/etc/kvorum/tls/tls.crt")
    client = ["--tls", "--cacert", str(certificate)]
    refusal(lambda: release.redis(release.endpoints()[0], *client, "ping"))
    release.redis(release.endpoints()[0], *client, "--cert", str(certificate), "--key", str(key), "ping")
    print("the probes pass when clients need certificates")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--image", default="kvorum:latest")
    image = parser.parse_args().image
    with tempfile.TemporaryDirectory() as name, network(), control_plane(folder := Path(name)) as api, nodes(api, folder, ZONES):
        wrong_values_are_refused()
        standalone(Release(api, "standalone", image))
        cluster_with_tls(Release(api, "cluster", image), folder)
    print("chart: ok")


if __name__ == "__main__":
    main()
