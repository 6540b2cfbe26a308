"""A real Kubernetes control plane without a scheduler: etcd, the API server and the controller manager."""

import http.client
import json
import os
import secrets
import ssl
from contextlib import closing
from pathlib import Path
from typing import Any

from network import GATEWAY
from process import require, run, spawn, wait_for

NAMESPACED = "/api/v1/namespaces/understudy"
CONTROLLERS = "statefulset,disruption,endpointslice,serviceaccount,pvc-protection"


class ControlPlane:
    def __init__(self) -> None:
        self._token = secrets.token_hex()
        Path("tokens.csv").write_text(f"{self._token},test,test,system:masters\n")
        run("understudy", "cert", "create-ca", "--dir=api")
        run("understudy", "cert", "create-server", "api", GATEWAY, "--dir=api")
        self._tls = ssl.create_default_context(cafile="api/ca.crt")
        spawn("etcd", "etcd", "--data-dir=/run/etcd")
        spawn(
            "kube-apiserver",
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={GATEWAY}",
            "--tls-cert-file=api/api.crt",
            "--tls-private-key-file=api/api.key",
            "--token-auth-file=tokens.csv",
            "--service-account-issuer=https://127.0.0.1",
            "--service-account-key-file=api/api.crt",
            "--service-account-signing-key-file=api/api.key",
            "--service-cluster-ip-range=10.75.0.0/24",
        )
        self._write_kubeconfig()
        wait_for("the API server", self._is_ready)
        flags = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
        spawn("kube-controller-manager", "kube-controller-manager", *flags, f"--controllers={CONTROLLERS}")

    def _write_kubeconfig(self) -> None:
        cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": "api/ca.crt"}
        context = {"cluster": "test", "user": "test", "namespace": "understudy"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        Path("kubeconfig").write_text(json.dumps(config))
        os.environ["KUBECONFIG"] = str(Path("kubeconfig").resolve())

    def _is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz")[0] == 200
        except OSError:
            return False

    def request(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content}
        with closing(http.client.HTTPSConnection("127.0.0.1", 6443, timeout=60, context=self._tls)) as server:
            server.request(method, path, None if body is None else json.dumps(body), headers)
            response = server.getresponse()
            return response.status, response.read().decode()

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Makes a request that has to succeed."""
        status, text = self.request(method, path, body)
        require(status < 300, f"{method} {path}: {text}")
        return json.loads(text)

    def evict(self, pod: str) -> bool:
        """Evicts a pod as `kubectl drain` does. Returns false if its disruption budget forbids that."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        status, text = self.request("POST", f"{NAMESPACED}/pods/{pod}/eviction", eviction)
        require(status in (201, 429), f"evicting {pod}: {text}")
        return status == 201

    def endpoints(self) -> list[tuple[str, str, str]]:
        """Returns the Service, the pod and the address of each ready endpoint."""
        slices = self.call("GET", "/apis/discovery.k8s.io/v1/namespaces/understudy/endpointslices")
        return [
            (item["metadata"]["labels"]["kubernetes.io/service-name"], end["targetRef"]["name"], address)
            for item in slices["items"]
            for end in item["endpoints"] or []
            if end["conditions"]["ready"]
            for address in end["addresses"]
        ]
