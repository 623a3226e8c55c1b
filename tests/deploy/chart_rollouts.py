"""Scenarios of chart.py that restart all pods: with one down, with a broken image, and for a new secret."""

from chart_runbooks import check_data, write
from nodes import container_of, logs_of
from release import Release
from shell import check, manual_block, refusal, run, wait


def rollouts(release: Release) -> None:
    release.apply()
    write(release, "kept")
    with_a_pod_down(release)
    with_a_broken_image(release)
    with_a_new_secret(release)


def uids(release: Release) -> list[str]:
    return [pod["metadata"]["uid"] for pod in release.pods()]


def with_a_pod_down(release: Release) -> None:
    before = uids(release)
    run("docker", "kill", container_of(release.get("pod", "kvorum-0")))
    wait("two ready pods", lambda: check(release.get("statefulset", "kvorum")["status"]["readyReplicas"] == 2, "three"))
    rejected = refusal(lambda: release.upgrade("--set=settings.maxclients=999"))
    check("kvorum-0 is not ready" in rejected, rejected)
    release.upgrade(service={"annotations": {"restarts": "nothing"}})
    check("rolloutCheck is never" in release.upgrade("--dry-run=server", "--set=settings.maxclients=999,rolloutCheck=never"), "no warning")

    release.tool("kubectl", "rollout", "restart", "statefulset", "kvorum")
    wait("the delay", lambda: check("delaying the shutdown" in logs_of(release.get("pod", "kvorum-2")), "none"))
    survivor = ["-h", release.get("pod", "kvorum-1")["status"]["podIP"], "-p", "6379"]
    wait("a write", lambda: release.redis(survivor, "set", "during", "restart"))
    check(uids(release) == before, "a pod was replaced")
    release.tool("kubectl", "delete", "pod", "kvorum-0", "--wait=false")
    release.tool("kubectl", "rollout", "status", "statefulset", "kvorum")
    check_data(release, 3, "kept")
    print("with a pod down, an upgrade is rejected, and a restart waits for that pod")


def with_a_broken_image(release: Release) -> None:
    before = uids(release)
    release.upgrade("--set=image.tag=missing")
    wait("the broken pod", lambda: check(release.get("pod", "kvorum-2")["spec"]["containers"][0]["image"].endswith("missing"), "old"))
    write(release, "later")
    check(uids(release)[:2] == before[:2], "a second pod was replaced")
    release.apply()
    check_data(release, 3, "later")
    print("a broken image stops one pod, and its correction needs no override")


def with_a_new_secret(release: Release) -> None:
    old = release.get("secret", "kvorum")["data"]["cluster-secret"]
    script = manual_block("operate/kubernetes.md", "rotate secret")
    run("sh", "-ec", script.replace("kubectl", f"kubectl --kubeconfig={release.api.kubeconfig} --namespace={release.namespace}"))
    release.upgrade("--dry-run=server")
    check(release.get("secret", "kvorum")["data"]["cluster-secret"] != old, "the secret is unchanged")
    check_data(release, 3, "later")
    print("the cluster secret is rotated")
