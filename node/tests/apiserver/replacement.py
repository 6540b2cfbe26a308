"""Replaces the store of a running Kubernetes: by a restore from a snapshot, and by a move from etcd.

Clients keep resource versions of the old store. The new store has to refuse these as expired, or else
the clients' watches stay silent. A real controller runs throughout, and has to keep working.
"""

import http.client
import json
import ssl
from contextlib import closing

import kubeadm
from api import Api, contents, item, items, version_of
from checks import TIMEOUT_S, require, require_equal, wait_for
from cluster import MANAGER, Cluster
from compaction import COMPACT_OFTEN, check_compaction
from control_plane import CACHED, KINDS, ApiServer, ControlPlane, start_controller
from process import Process
from sizes import largest_secret

REVISION_MARGIN = 1_000_000_000
ETCD_PORT = 2379
ETCD = f"https://{MANAGER}:{ETCD_PORT}"
# Far more revisions than a copy of the test's keys takes, as in any cluster that has run for a while.
ETCD_REVISIONS = 3000
REPLICA_SETS = "/apis/apps/v1/namespaces/shop/replicasets"


def check_restore() -> None:
    plane = ControlPlane()
    application = Application(plane.api)
    application.remember_objects()
    plane.cluster.etcdctl("snapshot", "save", "snapshot.db")
    application.write("after-the-snapshot")
    application.scale(2)
    plane.server.kill()
    plane.cluster.kill()

    cluster = Cluster()
    cluster.run("restore", "snapshot.db", f"--bump-revision={REVISION_MARGIN}")
    cluster.wait_until_healthy()
    plane.server.start(cluster.urls)
    application.check()


def check_move() -> None:
    kubeadm.create_certificates()
    etcd = start_etcd()
    server = ApiServer([ETCD], *kubeadm.APISERVER_FLAGS, COMPACT_OFTEN)
    revision = advance_etcd()
    application = Application(server.api)

    cluster = kubeadm.start_cluster()
    cluster.etcdctl("snapshot", "save", "empty.db")
    cluster.run("namespace", "delete", "etcd")
    cluster.run("restore", "empty.db", f"--bump-revision={revision + REVISION_MARGIN}")
    cluster.wait_until_healthy()
    kubeadm.grant_access(cluster)

    tls = [f"--from-ca={kubeadm.CA}", f"--from-cert={kubeadm.CERT}", f"--from-key={kubeadm.KEY}"]
    copy = Process("copy", *cluster.command("etcd", "copy", f"--from={ETCD}", *tls))
    wait_for("the copy to catch up", lambda: copy.has_logged("in step"))
    application.write("during-the-copy")
    application.remember_objects()
    server.kill()
    require_equal(copy.interrupt(), 0, "the exit status of the copy")
    etcd.kill()

    server.start(cluster.urls, *kubeadm.APISERVER_FLAGS)
    application.check()
    # The compactor keeps a revision in a key, and now finds one of etcd's there.
    check_compaction(server, cluster)


def start_etcd() -> Process:
    urls = [f"--listen-client-urls={ETCD}", f"--advertise-client-urls={ETCD}"]
    tls = ["--cert-file=pki/etcd/server.crt", "--key-file=pki/etcd/server.key"]
    tls += [f"--trusted-ca-file={kubeadm.CA}", "--client-cert-auth"]
    return Process("etcd", "etcd", "--data-dir=etcd-data", "--unsafe-no-fsync", *urls, *tls)


def advance_etcd() -> int:
    """Overwrites one key many times, and returns etcd's revision."""
    tls = ssl.create_default_context(cafile=kubeadm.CA)
    tls.load_cert_chain(kubeadm.CERT, kubeadm.KEY)
    with closing(http.client.HTTPSConnection(MANAGER, ETCD_PORT, timeout=TIMEOUT_S, context=tls)) as etcd:
        for _ in range(ETCD_REVISIONS):
            etcd.request("POST", "/v3/kv/put", json.dumps({"key": "a2V5"}))
            header = json.load(etcd.getresponse())["header"]
    return int(header["revision"])


class Application:
    """ConfigMaps, Secrets, and a ReplicaSet with a running controller."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._namespace = api.create_namespace("shop")
        self._paths = [f"{self._namespace}/{kind}" for kind in KINDS]
        for path in self._paths:
            api.create_all(path, items(20))
        api.call("POST", f"{self._namespace}/{CACHED}", largest_secret("large"))
        labels = {"app": "web"}
        pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
        spec = {"selector": {"matchLabels": labels}, "template": pod}
        api.call("POST", REPLICA_SETS, {"metadata": {"name": "web"}, "spec": spec})
        start_controller("replicaset")
        self.scale(1)

    def scale(self, replicas: int) -> None:
        """Waits until the controller has created the pods, and has seen them in its watch."""
        path, pods = f"{REPLICA_SETS}/web", f"{self._namespace}/pods"
        self._api.call("PATCH", path, {"spec": {"replicas": replicas}})
        wait_for(
            f"the controller to scale to {replicas} pods",
            lambda: (
                self._api.get(path)["status"]["replicas"] == len(self._api.get(pods)["items"]) == replicas
            ),
        )

    def write(self, name: str) -> None:
        self._version = max(version_of(self._api.call("POST", path, item(name))) for path in self._paths)

    def remember_objects(self) -> None:
        self._expected = {path: contents(self._api.get(path)["items"]) for path in self._paths}

    def check(self) -> None:
        """Compares the new store with the remembered objects, and with the version of the last write."""
        for path, expected in self._expected.items():
            found = self._api.get(path)
            require_equal(contents(found["items"]), expected, path)
            require(version_of(found) > self._version, f"the resource version of {path} has decreased")
            self._api.require_expired(path, self._version)
        self.scale(3)
