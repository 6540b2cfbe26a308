"""Stands in for the scheduler, the kubelet, the volume provisioner and the cluster's DNS.

It runs the pods that the real controllers create, and reports their readiness. Unlike a real kubelet,
it fails the test when a server exits by itself or does not stop cleanly.
"""

import base64
import http.client
import os
import re
import signal
import ssl
import subprocess
import threading
import time
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from control_plane import NAMESPACED, ControlPlane
from image import TAG, Container, Image, stop
from network import Network
from process import require, spawn

MACHINE = "machine"
# DNS lags by one to two such periods, so that names point to other pods for a while.
DNS_PERIOD_S = 1.5


class Kubelet:
    def __init__(self, api: ControlPlane, image: Image, network: Network) -> None:
        self.api, self.image, self.network = api, image, network
        # The newest pod of each name.
        self.pods: dict[str, Pod] = {}
        api.call("POST", "/api/v1/nodes", {"metadata": {"name": MACHINE}})
        for task in [self._follow_pods, self._follow_endpoints]:
            threading.Thread(target=task, daemon=True).start()

    def _follow_pods(self) -> None:
        while True:
            for item in self.api.call("GET", f"{NAMESPACED}/pods")["items"]:
                name = item["metadata"]["name"]
                if "nodeName" not in item["spec"]:
                    self._schedule(name, item)
                elif "deletionTimestamp" in item["metadata"]:
                    self.pods[name].deleted.set()
            time.sleep(0.5)

    def _follow_endpoints(self) -> None:
        while True:
            records = []
            for service, pod, address in self.api.endpoints():
                domain = f"{service}.understudy.svc.cluster.local"
                records += [(address, domain), (address, f"{pod}.{domain}")]
            time.sleep(DNS_PERIOD_S)
            self.network.publish(records)

    def _schedule(self, name: str, item: Any) -> None:
        """Starts the pod, unless one of its claims is missing or is being deleted."""
        listed = self.api.call("GET", f"{NAMESPACED}/persistentvolumeclaims")["items"]
        claims = {claim["metadata"]["name"]: claim["metadata"] for claim in listed}
        group = item["spec"]["securityContext"]["fsGroup"]
        volumes = {}
        for volume in item["spec"]["volumes"]:
            if "secret" in volume:
                path = Path("volumes", item["metadata"]["uid"], volume["name"])
                self._write_secret(volume["secret"], path, group)
            else:
                claim = claims.get(volume["persistentVolumeClaim"]["claimName"])
                if claim is None or "deletionTimestamp" in claim:
                    return
                path = Path("volumes", claim["uid"])
                (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
                os.chown(path, 0, group)
                path.chmod(0o2775)
            volumes[volume["name"]] = path
        binding = {"metadata": {"name": name}, "target": {"name": MACHINE}}
        self.api.call("POST", f"{NAMESPACED}/pods/{name}/binding", binding)
        pod = self.pods[name] = Pod(self, item, volumes)
        task = pod.run_once if item["spec"]["restartPolicy"] == "Never" else pod.serve
        threading.Thread(target=task, daemon=True).start()

    def _write_secret(self, source: Any, path: Path, group: int) -> None:
        if path.exists():
            return
        (path / "..data").mkdir(parents=True)
        secret = self.api.call("GET", f"{NAMESPACED}/secrets/{source['secretName']}")
        for key, value in secret["data"].items():
            file = path / "..data" / key
            file.write_bytes(base64.b64decode(value))
            os.chown(file, 0, group)
            file.chmod(source["defaultMode"])
            (path / key).symlink_to(f"..data/{key}")


class Pod:
    def __init__(self, kubelet: Kubelet, item: Any, volumes: dict[str, Path]) -> None:
        self._kubelet, self._item = kubelet, item
        (self._spec,) = item["spec"]["containers"]
        require(self._spec["image"] == TAG, f"unknown image {self._spec['image']}")
        self.volumes = volumes
        self.ready = False
        self.deleted = threading.Event()
        # Set by the test: the container is killed, and stays down until the pod is deleted.
        self.crashed = threading.Event()
        name, security = item["metadata"]["name"], item["spec"]["securityContext"]
        self._path = f"{NAMESPACED}/pods/{name}"
        self._container = Container(
            name=name,
            address=kubelet.network.acquire(name),
            args=self._spec["args"],
            env=self._environment(),
            mounts=[
                (volumes[it["name"]], it["mountPath"], "readOnly" in it) for it in self._spec["volumeMounts"]
            ],
            user=f"{security['runAsUser']}:{security['runAsGroup']}",
        )

    def _environment(self) -> dict[str, str]:
        env: dict[str, str] = {}
        for entry in self._spec["env"]:
            if "valueFrom" in entry:
                section, field = entry["valueFrom"]["fieldRef"]["fieldPath"].split(".")
                env[entry["name"]] = self._item[section][field]
            else:
                env[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda match: env[match[1]], entry["value"])
        return env

    def run_once(self) -> None:
        name = self._container.name
        status = spawn(name, *self._kubelet.image.command(self._container)).wait()
        require(status == 0, f"{name} exited with status {status}")
        self._kubelet.network.release(self._container.address, name)
        self._kubelet.api.call("PATCH", f"{self._path}/status", {"status": {"phase": "Succeeded"}})

    def serve(self) -> None:
        name, grace_s = self._container.name, self._item["spec"]["terminationGracePeriodSeconds"]
        sandbox = spawn(name, *self._kubelet.image.command(self._container))
        self._report(ready=False)
        self._probe_until_stopped(sandbox)
        if self.crashed.is_set():
            stop(sandbox, signal.SIGKILL, grace_s)
        else:
            status = stop(sandbox, signal.SIGTERM, grace_s)
            require(status == 0, f"{name} stopped with status {status}")
        self._report(ready=False)
        self.deleted.wait()
        self._kubelet.network.release(self._container.address, name)
        self._kubelet.api.call("DELETE", self._path, {"gracePeriodSeconds": 0})

    def _probe_until_stopped(self, sandbox: subprocess.Popen[bytes]) -> None:
        probe, failures, name = self._spec["readinessProbe"], 0, self._container.name
        while not self.deleted.wait(probe["periodSeconds"]) and not self.crashed.is_set():
            require(sandbox.poll() is None, f"{name} exited with status {sandbox.returncode}")
            failures = 0 if self._passes(probe) else failures + 1
            if failures == 0 and not self.ready:
                require(self._passes(self._spec["livenessProbe"]), f"{name} is ready, but not live")
                self._report(ready=True)
            elif failures == probe["failureThreshold"] and self.ready:
                self._report(ready=False)

    def _passes(self, probe: Any) -> bool:
        target = probe["httpGet"]
        require(target["scheme"] == "HTTPS", "the admin port speaks TLS")
        (port,) = (it["containerPort"] for it in self._spec["ports"] if it["name"] == target["port"])
        # A kubelet neither presents nor verifies a certificate.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        address, timeout = self._container.address, probe["timeoutSeconds"]
        try:
            with closing(http.client.HTTPSConnection(address, port, timeout=timeout, context=tls)) as server:
                server.request("GET", target["path"])
                return server.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False

    def _report(self, ready: bool) -> None:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": now}
        status = {"phase": "Running", "podIP": self._container.address, "conditions": [condition]}
        self._kubelet.api.call("PATCH", f"{self._path}/status", {"status": status})
        self.ready = ready
