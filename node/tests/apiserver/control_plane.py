"""A real kube-apiserver and kube-controller-manager."""

import json
import secrets
from pathlib import Path

from api import HOST, PORT, Api
from checks import wait_for
from cluster import MANAGER, Cluster
from process import Process, run

# The watch cache is off for ConfigMaps, so each of their lists and watches reaches the store.
UNCACHED, CACHED = "configmaps", "secrets"
KINDS = [UNCACHED, CACHED]


class ApiServer:
    def __init__(self, store: list[str], *flags: str) -> None:
        """Creates credentials, and starts the server on the store with these URLs."""
        token = secrets.token_hex()
        Path("tokens.csv").write_text(f"{token},test,test,system:masters\n")
        run("understudy", "cert", "create-ca", "--dir=api")
        run("understudy", "cert", "create-server", "api", MANAGER, "--dir=api")
        write_kubeconfig(token)
        self.api = Api("api/ca.crt", token)
        self.start(store, *flags)

    def start(self, store: list[str], *flags: str) -> None:
        self._store, self._flags = store, flags
        self._process = Process(
            "kube-apiserver",
            "kube-apiserver",
            f"--etcd-servers={','.join(store)}",
            f"--advertise-address={MANAGER}",
            f"--watch-cache-sizes={UNCACHED}#0",
            "--disable-admission-plugins=ServiceAccount",
            "--delete-collection-workers=8",
            "--event-ttl=10s",
            "--tls-cert-file=api/api.crt",
            "--tls-private-key-file=api/api.key",
            "--token-auth-file=tokens.csv",
            f"--service-account-issuer=https://{HOST}",
            "--service-account-key-file=api/api.crt",
            "--service-account-signing-key-file=api/api.key",
            "--service-cluster-ip-range=10.96.0.0/24",
            *flags,
        )
        wait_for("the API server to become ready", self._is_ready)

    def _is_ready(self) -> bool:
        self._process.require_running()
        return self.api.status("GET", "/readyz") == 200

    def restart(self, *more_flags: str) -> None:
        self.kill()
        self.start(self._store, *self._flags, *more_flags)

    def kill(self) -> None:
        self._process.kill()


class ControlPlane:
    """An API server on a new Understudy cluster."""

    def __init__(self) -> None:
        self.cluster = Cluster()
        self.cluster.enable_etcd()
        self.server = ApiServer(self.cluster.urls)
        self.api = self.server.api


def start_controller(name: str) -> Process:
    """Starts a controller without leader election, so that it outlives API servers, as a kubelet does."""
    flags = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0", f"--controllers={name}"]
    return Process(f"{name}-controller", "kube-controller-manager", *flags)


def write_kubeconfig(token: str) -> None:
    cluster = {"server": f"https://{HOST}:{PORT}", "certificate-authority": "api/ca.crt"}
    config = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    Path("kubeconfig").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
