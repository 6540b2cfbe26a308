"""Checks TLS with the certificates that kubeadm creates for etcd and for the API server."""

import json
from pathlib import Path

from calls import check_basics, check_event_expiry, check_watches
from cluster import HOSTS, MANAGER, Cluster
from control_plane import ApiServer
from process import run

CA, CERT, KEY = "pki/etcd/ca.crt", "pki/apiserver-etcd-client.crt", "pki/apiserver-etcd-client.key"
APISERVER_FLAGS = [f"--etcd-cafile={CA}", f"--etcd-certfile={CERT}", f"--etcd-keyfile={KEY}"]


def check_tls() -> None:
    create_certificates()
    cluster = start_cluster()
    grant_access(cluster)
    server = ApiServer(cluster.urls, *APISERVER_FLAGS)
    check_basics(server.api)
    check_watches(server.api)
    check_event_expiry(server.api)


def create_certificates() -> None:
    """Fills the directory `pki` as `kubeadm init` does."""
    # Without a version and an address, kubeadm would look for them in the network.
    version = run("kubeadm", "version", "--output=short").strip()
    documents: list[dict[str, object]] = [
        {
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": MANAGER},
            "nodeRegistration": {"name": "n1", "criSocket": f"unix://{Path.cwd()}/unused.sock"},
        },
        {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": version,
            "certificatesDir": f"{Path.cwd()}/pki",
        },
    ]
    texts = [json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **document}) for document in documents]
    Path("kubeadm.yaml").write_text("\n---\n".join(texts))
    for phase in ["etcd-ca", "etcd-server", "apiserver-etcd-client"]:
        run("kubeadm", "init", "phase", "certs", phase, "--config=kubeadm.yaml")


def start_cluster() -> Cluster:
    """Starts a cluster whose certificates are signed by kubeadm's CA for etcd."""
    Path("certs").mkdir(0o700)
    run("cp", CA, "pki/etcd/ca.key", "certs")
    for name, host in HOSTS.items():
        run("understudy", "cert", "create-server", name, host)
    run("understudy", "cert", "create-client", "alice", "--admin")
    cluster = Cluster(tls=True)
    cluster.enable_etcd()
    return cluster


def grant_access(cluster: Cluster) -> None:
    cluster.run("grant", "kube-apiserver-etcd-client", "write", "etcd")
