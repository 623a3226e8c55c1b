"""Scenarios of chart.py that execute the commands of the manual's Kubernetes runbooks."""

import json
import re
import shlex
import shutil
from collections.abc import Callable
from functools import partial
from typing import Any

from nodes import logs_of
from release import CHART, Release
from shell import ROOT, check, refusal, run, wait

LOCATION = "/backups/kvorum"
# These keys are in three different shards.
KEYS = ["a", "b", "c"]


def steps(release: Release, heading: str, placeholders: dict[str, str]) -> list[Callable[[], str]]:
    """The shell commands of a section."""
    pages = [(ROOT / "docs" / page).read_text() for page in ("operate/kubernetes.md", "recover/kubernetes.md", "upgrade/older.md")]
    [text] = [text for text in pages if f"# {heading}\n" in text]
    section = text.split(f"# {heading}\n")[1].split("\n##")[0]
    script = "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL))
    check(script, f"{heading} has no commands")
    for name, value in {**placeholders, "deploy/helm/kvorum": shlex.quote(str(CHART))}.items():
        script = script.replace(name, value)
    return [partial(execute, release, line) for line in script.splitlines()]


def follow(release: Release, heading: str, placeholders: dict[str, str]) -> str:
    return "\n".join(step() for step in steps(release, heading, placeholders))


def execute(release: Release, line: str) -> str:
    """Runs a command. Docker stands in for those that need a kubelet."""
    match shlex.split(line, comments=True):
        case ["kubectl", "exec", pod, "--", "kvorum", *arguments]:
            return release.kvorum(*arguments, pod=pod)
        case ["kubectl", "logs", job]:
            pods = release.get("pod", selector=job.replace("job/", "job-name="))["items"]
            return logs_of(max(pods, key=lambda pod: pod["metadata"]["creationTimestamp"]))
        case words:
            return release.tool(*words)


def write(release: Release, value: str) -> None:
    for key in KEYS:
        wait("a write succeeds", lambda key=key: release.redis(endpoint(release), "set", key, value))


def endpoint(release: Release) -> list[str]:
    return ["-h", release.get("pod", "kvorum-0")["status"]["podIP"], "-p", "6379"]


def check_data(release: Release, servers: int, value: str) -> Any:
    status = release.wait_until_well(servers)
    values = wait("a read succeeds", lambda: release.redis(endpoint(release), "mget", *KEYS))
    check(values.split() == [value] * len(KEYS), f"expected {value}, got {values!r}")
    return status


def pods_of(shard: Any) -> set[str]:
    return {replica["addr"].split(".")[0] for replica in shard["replicas"]}


def full_stop(release: Release) -> None:
    """The volumes of the chart of 0.3 get the directories of that release, whose servers had other addresses."""
    released = ROOT / "tests/released"
    release.upgrade("--wait", chart=released / "9df63f1-chart.tar.gz", cluster={"mode": "cluster"}, endpoint={"enabled": True})
    stop, upgrade = steps(release, "With the Helm chart", {"TAG": release.image.rsplit(":", 1)[1]})
    stop()
    for number in range(3):
        volume = release.api.kubeconfig.parent / release.get("persistentvolumeclaim", f"data-kvorum-{number}")["spec"]["volumeName"]
        shutil.rmtree(volume)
        volume.mkdir()
        run("tar", "-xzf", released / "9df63f1.tar.gz", "-C", volume, "--strip-components=2", "--exclude=kvorum.toml",
            f"cluster-killed/server-{number + 1}")
        run("chown", "--recursive", "10001:10001", volume)
    upgrade()
    expected = [json.loads(line) for line in (released / "9df63f1.expected.txt").read_text().splitlines()]
    values = {command[1]: reply for cluster, _, command, reply in expected if cluster == "cluster-killed" and command[0] == "GET"}
    for key in ["snapshot0:s1", "tail0:s1"]:
        check(wait("a read succeeds", partial(release.redis, endpoint(release), "get", key)) == values[key], f"{key} is lost")
    wait("the upgrade finishes", lambda: check("is finished" in release.kvorum("cluster", "upgrade", "--finish"), "not yet"))
    print("the data of 0.3 is served after a full stop")


def recover_and_scale_down(release: Release) -> None:
    release.apply("cluster.mode=cluster", "endpoint.enabled=true", "servers=5")
    release.wait_until_well(5)
    write(release, "kept")
    recover_shards(release)
    scale_down(release)


def recover_shards(release: Release) -> None:
    def replicated_shards() -> Any:
        shards = release.wait_until_well(5)["shards"]
        check(all(replica["lag"] == 0 for shard in shards for replica in shard["replicas"]), shards)
        return shards

    shards = wait("all replicas have the keys", replicated_shards)
    survivor, *lost = sorted(pods_of(shards[0]))
    stopped = ",".join(str(shard["id"]) for shard in shards if set(lost) <= pods_of(shard))
    # Neither server may rejoin before the other has lost its volume.
    release.tool("kubectl", "cordon", "--selector=kubernetes.io/hostname")
    for pod in lost:
        # Without --now, the second server would stay for its shards' majority.
        follow(release, "Replace a volume", {"POD": pod, "delete pod": "delete pod --now"})
    release.tool("kubectl", "uncordon", "--selector=kubernetes.io/hostname")
    for pod in lost:
        wait(f"{pod} runs", partial(release.kvorum, "healthcheck", pod=pod))

    placeholders = {"POD": survivor, "SHARDS": stopped}
    plan, _ = steps(release, "Recover a shard", placeholders)
    flags = wait("the plan is shown", plan).split("To recover, add ")[1]
    _, recover = steps(release, "Recover a shard", {**placeholders, "FLAGS": flags})
    recover()
    check_data(release, 5, "kept")
    print("shards that lost two volumes are recovered, and the replaced pods rejoin")


def scale_down(release: Release) -> None:
    [last] = [server["id"] for server in release.status()["servers"] if server["host"].startswith("kvorum-4.")]
    leave, shrink, delete_claim = steps(release, "Scale down", {"ID": str(last)})
    check("kvorum-scale-down" in refusal(shrink), "the check did not stop the upgrade")
    log = execute(release, "kubectl logs job/kvorum-scale-down")
    check(f"kvorum cluster leave --id {last}" in log, log)
    check(release.get("statefulset", "kvorum")["spec"]["replicas"] == 5, "a pod was deleted")
    unknown = refusal(lambda: release.kvorum("cluster", "check-scale-down", "--keep=127.0.0.1:1"))
    check("no server reported" in unknown, unknown)

    wait("the server may leave", leave)
    release.wait_until_well(4)
    check("delete pvc data-kvorum-4" in shrink(), "the notes do not name the unused claim")
    check_data(release, 4, "kept")
    print("scaling down is rejected until the server has left")

    release.upgrade("--reuse-values")
    grow = partial(release.upgrade, "--reuse-values", servers=5)
    check("delete pvc data-kvorum-4" in refusal(grow), "the error has no remedy")
    delete_claim()
    grow()
    check_data(release, 5, "kept")
    print("scaling up is rejected until the old volume is deleted")


def restore_and_disaster_recovery(release: Release) -> None:
    release.create("persistentvolumeclaim", "backups", spec={"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}})
    values = {
        "backup": {"existingClaim": "backups", "to": LOCATION, "log": True},
        "podUser": {"runAsUser": 1000680000, "runAsGroup": 2000, "fsGroup": 3000},
        "serviceAccount": {"create": True},
    }
    placeholders = {"LOCATION": LOCATION, "values.yaml": str(release.values_file(values))}
    release.upgrade("--wait", **values)
    wait("a scheduled backup exists", lambda: release.kvorum("restore", "--from", LOCATION, "--verify"))
    for _ in range(2):
        restore_and_recover(release, placeholders)


def restore_and_recover(release: Release, placeholders: dict[str, str]) -> None:
    write(release, "saved")
    follow(release, "Back up", placeholders)
    release.redis(endpoint(release), "flushall")
    follow(release, "Restore keys", placeholders)
    check_data(release, 3, "saved")
    print("backups go to a shared volume, and bring back deleted keys")

    write(release, "archived")
    release.kvorum("backup", "--to", LOCATION)
    release.kvorum("restore", "--from", LOCATION, "--verify", "--at", "latest")
    follow(release, "Restore the cluster", placeholders)
    restored = check_data(release, 3, "archived")
    print("the cluster is restored on new volumes")

    write(release, "latest")
    wait("all replicas have the keys", lambda: check({it["lag"] for it in release.status()["shards"][0]["replicas"]} == {0}, "one lags"))
    output = follow(release, "Disaster recovery", placeholders)
    check(f"Recoverable data of cluster {restored['cluster_id']}" in output, output)
    recovered = check_data(release, 3, "latest")
    check(len(pods_of(recovered["shards"][0])) == 3, recovered)
    print("disaster recovery rebuilds three replicas from one volume")
