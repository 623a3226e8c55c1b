#!/usr/bin/env python3
"""Installs the Helm chart in a real control plane, and runs its pods as containers.

Needs root, Docker, an image of Kvorum, and on the PATH: helm, kubectl, etcd, kube-apiserver, kube-controller-manager,
kube-scheduler (1.34 or later), openssl and redis-cli.
"""

import argparse
import sys
import tempfile
from functools import partial
from pathlib import Path

from chart_rollouts import rollouts
from chart_runbooks import full_stop, recover_and_scale_down, restore_and_disaster_recovery
from control_plane import control_plane
from nodes import ZONE, container_of, nodes
from release import CHART, Release
from shell import Failed, check, network, refusal, run, wait

# Four nodes in one zone, so that an even spread over nodes is not one over zones.
ZONES = {"a1": "a", "a2": "a", "a3": "a", "a4": "a", "b1": "b", "b2": "b", "c1": "c", "c2": "c"}


def standalone(release: Release) -> None:
    def count_everywhere(before: int, servers: int) -> None:
        release.wait_until_well(servers)
        counts = [int(release.redis(endpoint, "incr", "count")) for endpoint in release.endpoints()]
        check(counts == list(range(before + 1, before + servers + 1)), counts)

    release.apply()
    count_everywhere(0, 3)
    check("NOAUTH" in refusal(lambda: run("redis-cli", "-e", *release.endpoints()[0], "get", "count")), "no password is needed")
    # The walk changes the user of its whole process, and the nodes are threads of this one.
    print(run(sys.executable, str(Path(__file__).with_name("stranger.py")), "container", container_of(release.pods()[0]), "4"))
    zones = sorted(ZONES[pod["spec"]["nodeName"]] for pod in release.pods())
    check(zones == ["a", "b", "c"], zones)
    print("three servers in three zones form a cluster, and each endpoint of the Service accepts writes")

    wait("an eviction is allowed", lambda: release.evict("kvorum-1"))
    check("disruption budget" in refusal(lambda: release.evict("kvorum-2")), "two servers can be evicted at once")
    print("the disruption budget allows one eviction")

    release.wait_until_well(3)
    old_password = release.password()
    release.apply("password=changed")
    secret = release.get("secret", "kvorum")["data"]
    count_everywhere(3, 3)
    check("WRONGPASS" in refusal(lambda: run("redis-cli", "-e", *release.endpoints()[0], "auth", old_password)), "the old password works")
    print("a changed password takes effect with the upgrade")

    release.uninstall()
    release.apply("settings.maxmemory=1073741824", "servers=4")
    count_everywhere(6, 4)
    wait("the setting applies", lambda: check("1073741824" in release.redis(release.endpoints()[0], "config", "get", "maxmemory"), "it does not"))
    check(release.get("secret", "kvorum")["data"] == secret, "the Secret has changed")
    print("data and Secret survive a rolling update, and a new installation")


def cluster_with_tls(release: Release) -> None:
    folder = release.api.kubeconfig.parent
    key, certificate = folder / "tls.key", folder / "tls.crt"
    run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "365", "-subj", "/CN=kvorum", "-keyout", key, "-out", certificate,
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

    release.uninstall()
    release.apply(*values, "servers=6", "settings.tls-ca-cert-file=/etc/kvorum/tls/tls.crt")
    release.wait_until_well(6)
    client = ["--tls", "--cacert", str(certificate)]
    refusal(lambda: release.redis(release.endpoints()[0], *client, "ping"))
    release.redis(release.endpoints()[0], *client, "--cert", str(certificate), "--key", str(key), "ping")
    print("the probes pass when clients need certificates")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--image", default="kvorum:latest")
    scenarios = [standalone, rollouts, cluster_with_tls, recover_and_scale_down, restore_and_disaster_recovery, full_stop]
    parser.add_argument("--only", choices=[scenario.__name__ for scenario in scenarios])
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, network(), control_plane(folder := Path(name)) as api, nodes(api, folder, ZONES):
        for scenario in scenarios:
            if args.only not in (None, scenario.__name__):
                continue
            release = Release(api, scenario.__name__.replace("_", "-"), args.image)
            try:
                scenario(release)
            except Failed:
                release.print_logs()
                raise
            release.uninstall()
    print("chart: ok")


if __name__ == "__main__":
    main()
