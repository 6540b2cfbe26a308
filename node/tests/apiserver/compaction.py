"""Checks the API server's own compactor."""

from api import contents, item, items, version_of
from checks import require_equal, wait_for
from cluster import Cluster
from control_plane import UNCACHED, ApiServer

COMPACT_OFTEN = "--etcd-compaction-interval=5s"


def check_compaction(server: ApiServer, cluster: Cluster) -> None:
    api = server.api
    path = f"{api.create_namespace('compaction')}/{UNCACHED}"
    created = api.create_all(path, items(3))
    page = api.get(f"{path}?limit=1")
    next_page = f"{path}?limit=1&continue={page['metadata']['continue']}"
    created += api.create_all(path, [item("later-1"), item("later-2")])
    require_equal(api.status("GET", next_page), 200, "a page before the compaction")

    server.restart(COMPACT_OFTEN)
    wait_for("a page token to expire", lambda: api.status("GET", next_page) == 410)
    api.require_expired(path, version_of(page))
    cluster.etcdctl("defrag", "--cluster")
    current = api.get(path)
    require_equal(contents(current["items"]), contents(created), "the objects after a compaction")
    with api.watch(path, version_of(current)) as events:
        added = api.call("POST", path, item("last"))
        require_equal(next(events), ("ADDED", added), "an event after a compaction")
