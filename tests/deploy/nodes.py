"""Nodes without a kubelet: a thread runs each scheduled pod as a container of Docker, and reports its state to the API server.

It follows the pod's image, variables, user, memory limit, volumes and probes, and gives it the name that the cluster's DNS would.
A pod is ready while all its probes pass. A container that ends is not restarted, so that the test sees it.
The pod of a Job succeeds or fails with its container.
"""

import base64
import os
import re
import socket
import ssl
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from control_plane import Api
from shell import PREFIX, Failed, check, run

ZONE = "topology.kubernetes.io/zone"
# A volume is not reused after its claim was deleted.
VOLUMES = 40


def container_of(pod: Any) -> str:
    return f"{PREFIX}-{pod['metadata']['uid']}"


def logs_of(pod: Any) -> str:
    return run("sh", "-c", 'docker logs --tail=40 "$0" 2>&1 || true', container_of(pod))


@contextmanager
def nodes(api: Api, folder: Path, zones: dict[str, str]) -> Iterator[None]:
    """Registers nodes with these names and zones, and free volumes, and runs their pods."""
    for name, zone in zones.items():
        resources = {"cpu": "8", "memory": "32Gi", "pods": "10"}
        api.call("POST", "/api/v1/nodes", {
            "metadata": {"name": name, "labels": {ZONE: zone, "kubernetes.io/hostname": name}},
            "status": {"capacity": resources, "allocatable": resources, "conditions": [{"type": "Ready", "status": "True"}]},
        })
    for number in range(VOLUMES):
        api.call("POST", "/api/v1/persistentvolumes", {
            "metadata": {"name": f"volume-{number}"},
            "spec": {"capacity": {"storage": "8Gi"}, "accessModes": ["ReadWriteOnce", "ReadWriteMany"],
                     "hostPath": {"path": f"{folder}/volume-{number}"}},
        })
    stop = threading.Event()
    thread = threading.Thread(target=Runner(api, folder).run, args=[stop])
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


class Runner:
    def __init__(self, api: Api, folder: Path) -> None:
        self.api, self.folder = api, folder
        # The IP address of each container that was started.
        self.addresses: dict[str, str] = {}
        self.stopping: dict[str, threading.Thread] = {}
        self.next_probe: dict[str, float] = {}
        self.uses_cgroupfs = run("docker", "info", "--format={{.CgroupDriver}}") == "cgroupfs"

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(1):
            for pod in self.api.call("GET", "/api/v1/pods")["items"]:
                try:
                    self.sync(pod)
                except Failed as failure:
                    print(f"{pod['metadata']['name']}: {failure}")

    def path(self, pod: Any, kind: str, name: str) -> str:
        return f"/api/v1/namespaces/{pod['metadata']['namespace']}/{kind}/{name}"

    def sync(self, pod: Any) -> None:
        container, path = container_of(pod), self.path(pod, "pods", pod["metadata"]["name"])
        if "deletionTimestamp" in pod["metadata"]:
            if self.addresses.pop(container, None) is not None:
                self.stopping[container] = threading.Thread(target=terminate, args=[pod])
                self.stopping[container].start()
            if container in self.stopping and self.stopping[container].is_alive():
                return
            self.api.call("DELETE", path, {"gracePeriodSeconds": 0, "preconditions": {"uid": pod["metadata"]["uid"]}})
        elif "nodeName" in pod["spec"]:
            if container not in self.addresses:
                self.addresses[container] = self.start(pod)
            if pod["spec"]["restartPolicy"] == "Never":
                self.report_exit(pod, path)
            elif time.monotonic() >= self.next_probe.get(container, 0):
                self.report(pod, path, self.addresses[container])
                self.next_probe[container] = time.monotonic() + pod["spec"]["containers"][0]["readinessProbe"]["periodSeconds"]

    def start(self, pod: Any) -> str:
        spec, [container] = pod["spec"], pod["spec"]["containers"]
        user = spec["securityContext"]
        options = [f"--name={container_of(pod)}", f"--label={PREFIX}", f"--network={PREFIX}", f"--hostname={pod['metadata']['name']}",
                   f"--user={user['runAsUser']}:{user['runAsGroup']}", f"--memory={container['resources']['limits']['memory']}B",
                   f"--read-only={container['securityContext']['readOnlyRootFilesystem']}", "--cap-drop=ALL",
                   f"--group-add={user['fsGroup']}", "--no-healthcheck"]
        if self.uses_cgroupfs:
            # In Docker's default cgroup, all containers together get the CPU share of one thread of a busy host.
            options.append("--cgroup-parent=/")
        # DNS names a pod that is not ready only through such a Service.
        service = self.api.call("GET", self.path(pod, "services", spec["subdomain"]))["spec"] if "subdomain" in spec else {}
        if service.get("clusterIP") == "None" and service.get("publishNotReadyAddresses"):
            options.append(f"--network-alias={spec['hostname']}.{spec['subdomain']}.{pod['metadata']['namespace']}.svc.cluster.local")
        options += [f"--env={name}={value}" for name, value in self.environment(pod).items()]
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        for mount in container["volumeMounts"]:
            mode = "ro" if mount.get("readOnly") else "rw"
            options.append(f"--volume={self.volume(pod, volumes[mount['name']])}:{mount['mountPath']}:{mode}")
        run("docker", "run", "--detach", "--pull=never", *options, container["image"], *container.get("args", []))
        return run("docker", "inspect", "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container_of(pod))

    def secret(self, pod: Any, name: str) -> dict[str, str]:
        data = self.api.call("GET", self.path(pod, "secrets", name))["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def environment(self, pod: Any) -> dict[str, str]:
        fields = {"metadata.name": pod["metadata"]["name"], f"metadata.labels['{ZONE}']": pod["metadata"]["labels"].get(ZONE, "")}
        fields["spec.nodeName"] = pod["spec"]["nodeName"]
        values: dict[str, str] = {}
        for variable in pod["spec"]["containers"][0]["env"]:
            match variable:
                case {"valueFrom": {"fieldRef": {"fieldPath": field}}}:
                    value = fields[field]
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    value = self.secret(pod, name)[key]
                case _:
                    value = re.sub(r"\$\((\w+)\)", lambda found: values.get(found[1], found[0]), variable.get("value", ""))
            values[variable["name"]] = value
        return values

    def volume(self, pod: Any, volume: Any) -> Path:
        """The folder of a volume. As in Kubernetes, it belongs to root and to the pod's `fsGroup`."""
        group = pod["spec"]["securityContext"]["fsGroup"]
        if source := volume.get("secret"):
            folder = self.folder / f"{container_of(pod)}-{volume['name']}"
            folder.mkdir(exist_ok=True)
            data = self.secret(pod, source["secretName"])
            for item in source.get("items", [{"key": key, "path": key} for key in data]):
                file = folder / item["path"]
                file.write_text(data[item["key"]])
                file.chmod(source["defaultMode"])
                os.chown(file, 0, group)
        else:
            claim = self.api.call("GET", self.path(pod, "persistentvolumeclaims", volume["persistentVolumeClaim"]["claimName"]))
            folder = self.folder / claim["spec"]["volumeName"]
            (folder / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        os.chown(folder, 0, group)
        folder.chmod(0o2770)
        return folder

    def report_exit(self, pod: Any, path: str) -> None:
        if pod["status"]["phase"] != "Pending":
            return
        state, code = run("docker", "inspect", "--format={{.State.Status}} {{.State.ExitCode}}", container_of(pod)).split()
        if state == "exited":
            self.api.call("PATCH", f"{path}/status", {"status": {"phase": "Succeeded" if code == "0" else "Failed"}})

    def report(self, pod: Any, path: str, address: str) -> None:
        try:
            for name in ["startupProbe", "livenessProbe", "readinessProbe"]:
                probe(pod, name, address)
            ready = {"type": "Ready", "status": "True"}
        except (Failed, OSError):
            ready = {"type": "Ready", "status": "False"}
        if not any(ready.items() <= condition.items() for condition in pod["status"].get("conditions", [])):
            conditions = [{**ready, "lastTransitionTime": run("date", "--utc", "+%FT%TZ")}]
            status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}
            self.api.call("PATCH", f"{path}/status", {"status": status})


def terminate(pod: Any) -> None:
    seconds = pod["metadata"].get("deletionGracePeriodSeconds") or pod["spec"]["terminationGracePeriodSeconds"]
    run("docker", "stop", "-t", str(seconds), container_of(pod))
    run("docker", "rm", "--volumes", container_of(pod))


def probe(pod: Any, name: str, address: str) -> None:
    [container] = pod["spec"]["containers"]
    check(address, "the container has ended")
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    match container[name]:
        case {"exec": {"command": command}}:
            run("docker", "exec", container_of(pod), *command)
        case {"tcpSocket": {"port": port}}:
            socket.create_connection((address, ports[port]), timeout=3).close()
        case {"httpGet": {"scheme": scheme, "port": port, "path": path}}:
            # The kubelet does not check certificates either.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            urllib.request.urlopen(f"{scheme.lower()}://{address}:{ports[port]}{path}", timeout=3, context=context).close()
        case other:
            raise Failed(f"unknown probe {other}")
