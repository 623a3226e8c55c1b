#!/usr/bin/env python3
"""Tests the chart's values, and upgrades from the released chart, on a control plane without nodes.

Needs the programs of chart.py on the PATH, but neither Docker nor root.
"""

import json
import re
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

from control_plane import control_plane
from release import CHART, Release
from shell import ROOT, check, refusal, wait


def equal(actual: object, expected: object) -> None:
    check(actual == expected, f"expected {expected!r}, got {actual!r}")


def contains(text: str, *parts: str) -> None:
    for part in parts:
        check(part in text, f"{part!r} is missing from: {text}")


def render(release: Release, **values: Any) -> str:
    return release.tool("helm", "template", CHART, "--values", release.values_file(values))


def pod_template(release: Release) -> Any:
    return release.get("statefulset", "kvorum")["spec"]["template"]


def released_fields(pod: Any) -> Any:
    """A pod spec without the variable that was renamed."""
    [container] = pod["containers"]
    env = [it for it in container["env"] if it["name"] not in ("KVORUM_LEADER_PORT", "KVORUM_ENDPOINT_PORT")]
    return pod | {"containers": [container | {"env": env}]}


def changes_of_the_cluster_values_are_noticed(release: Release) -> None:
    release.upgrade()
    notes = release.upgrade(cluster={"mode": "cluster", "replicas": 2}, endpoint={"enabled": True}, settings={"maxmemory-polcy": "x"})
    contains(notes, "cluster.mode was standalone", "cluster convert", "cluster.replicas was 3", 'unknown setting "maxmemory-polcy"')
    check(release.get("service", "kvorum-endpoint")["spec"]["ports"][0]["targetPort"] == "redis", "the endpoint has no other name")
    contains(release.upgrade(cluster={"mode": "cluster", "shards": 6}), "cluster.shards was 3")
    [container] = pod_template(release)["spec"]["containers"]
    check(container["ports"][0] == {"name": "redis", "containerPort": 6379, "protocol": "TCP"}, "the Service has left the endpoint")
    check({"name": "KVORUM_ENDPOINT_PORT", "value": "6379"} in container["env"], "the endpoint is closed")
    manifest = render(release, serviceMonitor={"enabled": True, "apiVersion": "azmonitoring.coreos.com/v1"})
    contains(manifest, 'apiVersion: "azmonitoring.coreos.com/v1"', "fieldPath: spec.nodeName")


def invalid_values_are_rejected(release: Release) -> None:
    for values, cause in [
        ({"servers": 2}, "at least cluster.replicas"),
        ({"cluster": {"mode": "sentinel"}}, "mode"),
        ({"image": {"repository": ""}}, "image.repository"),
        ({"password": ["a"]}, "password"),
        ({"persistence": {"size": "8GB"}}, "size"),
        ({"podUser": {"runAsUser": 0}}, "runAsUser"),
        ({"extraEnv": {"A": "b"}}, "extraEnv"),
        ({"extraEnv": [{"name": "KVORUM_SEEDS"}]}, "already sets KVORUM_SEEDS"),
        ({"settings": {"leader_port": 6379}}, "rename it to endpoint-port"),
        ({"settings": {"raft-threads": 2}}, "no longer exists"),
        ({"backup": {"to": "gs://bucket"}}, "s3://"),
        ({"backup": {"to": "/data/backups"}}, "not on a shared volume"),
        ({"backup": {"standby": True}}, "requires backup.restoreFrom"),
        ({"backup": {"restoreFrom": "/backups-old", "existingClaim": "a"}}, "not on a shared volume"),
        ({"backup": {"log": True}}, "requires backup.to"),
        ({"recovery": {"from": [0]}}, "cannot be in recovery.from"),
        ({"recovery": {"from": [0], "into": 3}}, "below cluster.replicas"),
    ]:
        contains(refusal(partial(render, release, **values)).split("exit code")[1], cause)
    release.upgrade()
    contains(refusal(lambda: release.upgrade(recovery={"from": [2]})), "requires stopped servers")


def doubtful_values_get_warnings(release: Release) -> None:
    release.tool("helm", "lint", "--strict", CHART, "--values", release.values_file({}))
    check("WARNING" not in render(release, podLabels={"a": "b"}, settings={"maxclients": 10}), "valid values get a warning")
    manifest = render(release, backup={"too": "x"}, settings={"backup-to": "/data/b", "http-auth": True}, existingSecret="own",
                      password="unused", serviceMonitor={"enabled": True}, **{"line\nbreak": 1})
    contains(manifest, '"backup.too"', r'"line\nbreak"', "on the data volume", "basicAuth", "password is ignored")

    schema = json.loads((CHART / "values.schema.json").read_text())["properties"]
    known = re.findall(r"^(\w+): \[(.*)\]$", (CHART / "templates/_warnings.tpl").read_text(), re.MULTILINE)
    equal(dict(known), {name: "" if "additionalProperties" in rule else ", ".join(rule.get("properties", [])) for name, rule in schema.items()})


def numbers_keep_their_digits(release: Release) -> None:
    notes = release.upgrade(password=12345678, image={"repository": "kvorum", "tag": 20261231})
    contains(notes, "password is not a string", "image.tag is a number")
    equal(release.password(), "12345678")
    equal(pod_template(release)["spec"]["containers"][0]["image"], "kvorum:20261231")
    release.upgrade("--reuse-values")
    equal(release.password(), "12345678")


def a_password_in_exponent_notation_is_never_replaced_silently(release: Release) -> None:
    release.upgrade(password="1.2345678e+07")
    error = refusal(lambda: release.upgrade(password=12345678)).split("exit code")[1]
    contains(error, "copy it from the Secret")
    check("2345678" not in error, "the error reveals the password")
    equal(release.password(), "1.2345678e+07")


def the_values_of_0_3_cannot_be_reused(release: Release) -> None:
    release.upgrade(chart=ROOT / "tests/released/9df63f1-chart.tar.gz")
    contains(refusal(lambda: release.upgrade("--reuse-values")), "terminationGracePeriodSeconds")


def an_installation_of_0_4_upgrades_unchanged(release: Release) -> None:
    def state() -> object:
        spec = release.get("statefulset", "kvorum")["spec"]
        service = release.get("service", "kvorum")["spec"]
        return release.get("secret", "kvorum")["data"], spec["volumeClaimTemplates"], released_fields(spec["template"]["spec"]), service

    values = {"servers": 5, "cluster": {"mode": "cluster"}, "extraEnv": [{"name": "A", "value": "b"}]}
    release.upgrade(chart=ROOT / "tests/released/ffd3d35-chart.tar.gz", **values)
    installed = state()
    # The first upgrade also passes every default value of the released chart.
    for upgrade in [partial(release.upgrade, "--reuse-values"), partial(release.upgrade, **values)]:
        check("WARNING" not in upgrade(), "a released value gets a warning")
        equal(state(), installed)


def a_null_password_is_reported(release: Release) -> None:
    release.upgrade(password="<nil>")
    contains(release.upgrade(password=None), "guessable")
    equal(release.password(), "<nil>")
    check("guessable" not in render(release, password=None), "a new installation gets the fixed password")


def only_a_new_password_restarts_pods(release: Release) -> None:
    def template_after(**values: Any) -> Any:
        release.upgrade(**values)
        return pod_template(release)

    first = template_after()
    equal(template_after(servers=4), first)
    check(template_after(servers=4, password="new") != first, "a new password restarts nothing")
    release.create("secret", "own", stringData={"password": "old", "cluster-secret": "secret"})
    first = template_after(servers=4, existingSecret="own")
    release.tool("kubectl", "patch", "secret", "own", '--patch={"stringData": {"password": "new"}}')
    check(template_after(servers=4, existingSecret="own") != first, "a changed Secret restarts nothing")


def the_scale_down_check_has_three_modes(release: Release) -> None:
    release.upgrade(servers=4)
    for mode, servers, hooks in [("auto", 4, []), ("auto", 3, ["pre-upgrade"]), ("never", 3, []), ("always", 4, ["pre-upgrade,pre-rollback"])]:
        manifest = release.upgrade("--dry-run=server", servers=servers, scaleDownCheck=mode)
        equal(re.findall(r"helm.sh/hook: (.*)", manifest), hooks)


def additions_reach_the_pod(release: Release) -> None:
    variable = {"name": "AWS_SECRET_ACCESS_KEY", "valueFrom": {"secretKeyRef": {"name": "keys", "key": "secret"}}}
    source = {"secretRef": {"name": "credentials"}}
    volume = {"name": "old", "persistentVolumeClaim": {"claimName": "old"}}
    mount = {"name": "old", "mountPath": "/old/"}
    release.upgrade(
        backup={"to": "az://backups/kvorum", "interval": 1209600, "keep": 2, "log": True, "restoreFrom": "/old", "standby": True},
        extraEnv=[variable, {"name": "NUMBER", "value": 12345678}], extraEnvFrom=[source], extraVolumes=[volume], extraVolumeMounts=[mount],
        serviceAccount={"create": True, "annotations": {"role": "backup"}}, podUser={"runAsUser": "auto", "runAsGroup": 0})
    pod = pod_template(release)["spec"]
    [container] = pod["containers"]
    for name, value in {"KVORUM_BACKUP_TO": "az://backups/kvorum", "KVORUM_BACKUP_INTERVAL": "1209600", "KVORUM_BACKUP_KEEP": "2",
                        "KVORUM_BACKUP_LOG": "true", "KVORUM_RESTORE_FROM": "/old", "KVORUM_STANDBY": "true", "NUMBER": "12345678"}.items():
        check({"name": name, "value": value} in container["env"], f"{name}: {container['env']}")
    check(variable in container["env"] and mount in container["volumeMounts"] and volume in pod["volumes"], pod)
    equal(container["envFrom"], [source])
    equal(container["readinessProbe"]["httpGet"]["path"], "/readyz?or-standby")
    equal([pod["securityContext"].get(name) for name in ["runAsUser", "runAsGroup", "fsGroup"]], [None, 0, 10001])
    equal(release.get("serviceaccount", pod["serviceAccountName"])["metadata"]["annotations"]["role"], "backup")


def the_monitor_selects_each_pod_once(release: Release) -> None:
    any_object = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    release.api.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {
        "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
        "spec": {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"plural": "servicemonitors", "kind": "ServiceMonitor"},
                 "versions": [{"name": "v1", "served": True, "storage": True, "schema": any_object}]},
    })
    wait("the kind is known", lambda: release.tool("kubectl", "get", "servicemonitors"))
    authority = {"secret": {"name": "tls", "key": "ca.crt"}}
    release.upgrade(tls={"existingSecret": "tls"}, endpoint={"enabled": True},
                    serviceMonitor={"enabled": True, "labels": {"release": "prometheus"}, "endpoint": {"tlsConfig": {"ca": authority}}})
    monitor = release.get("servicemonitor", "kvorum")
    [endpoint] = monitor["spec"]["endpoints"]
    selector = ",".join(f"{name}={value}" for name, value in monitor["spec"]["selector"]["matchLabels"].items())
    services = release.get("service", selector=selector)["items"]
    equal([(it["metadata"]["name"], port["port"]) for it in services for port in it["spec"]["ports"] if port["name"] == endpoint["port"]],
          [("kvorum-servers", 7199)])
    equal(monitor["metadata"]["labels"]["release"], "prometheus")
    equal(endpoint["scheme"], "https")
    equal(endpoint["tlsConfig"], {"ca": authority, "serverName": f"kvorum-0.kvorum-servers.{release.namespace}.svc.cluster.local"})
    equal(endpoint["relabelings"][0]["replacement"], f"kvorum/{release.namespace}/kvorum")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, control_plane(Path(folder)) as api:
        for number, scenario in enumerate([
            invalid_values_are_rejected,
            doubtful_values_get_warnings,
            changes_of_the_cluster_values_are_noticed,
            numbers_keep_their_digits,
            a_password_in_exponent_notation_is_never_replaced_silently,
            the_values_of_0_3_cannot_be_reused,
            an_installation_of_0_4_upgrades_unchanged,
            a_null_password_is_reported,
            only_a_new_password_restarts_pods,
            the_scale_down_check_has_three_modes,
            additions_reach_the_pod,
            the_monitor_selects_each_pod_once,
        ]):
            scenario(Release(api, f"values-{number}", "kvorum:test"))
            print(f"{scenario.__name__}: ok")


if __name__ == "__main__":
    main()
