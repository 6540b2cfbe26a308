"""Kills the primary while clients write and watch."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

from api import Api, Object, item, name_of, version_of, versions
from checks import TIMEOUT_S, require_equal, wait_for
from control_plane import KINDS, UNCACHED, ControlPlane

KILLS = 2
WRITES_BETWEEN_STEPS = 20
PAUSE_S = 0.1
LAST = "last"


def check_failover(plane: ControlPlane) -> None:
    api = plane.api
    namespace = api.create_namespace("failover")
    watched = f"{namespace}/{UNCACHED}"
    pool = ThreadPoolExecutor(len(KINDS) + 1)
    watcher = pool.submit(collect_additions, api, watched, version_of(api.get(watched)))
    writers = [Writer(api, f"{namespace}/{kind}", pool) for kind in KINDS]
    for _ in range(KILLS):
        for writer in writers:
            writer.wait_for_progress()
        primary = plane.cluster.primary()
        primary.kill()
        for writer in writers:
            writer.wait_for_progress()
        primary.start()
        plane.cluster.wait_until_healthy()
    for writer in writers:
        writer.stop_and_check()
    api.call("POST", watched, item(LAST))
    stored = sorted(api.get(watched)["items"], key=version_of)
    require_equal(versions(watcher.result(TIMEOUT_S)), versions(stored), "the events across failovers")


def collect_additions(api: Api, path: str, after: int) -> list[Object]:
    """Watches until `LAST` is added. As with etcd, a long failover ends the watch, which is then resumed."""
    added: list[Object] = []
    while True:
        with api.watch(path, version_of(added[-1]) if added else after) as events:
            for change, found in events:
                if change == "ERROR" and found["message"].endswith("etcdserver: no leader"):
                    break
                require_equal(change, "ADDED", f"the event with {found}")
                added.append(found)
                if name_of(found) == LAST:
                    return added
        time.sleep(PAUSE_S)


class Writer:
    """Creates objects of one kind in the background."""

    def __init__(self, api: Api, path: str, pool: ThreadPoolExecutor) -> None:
        self._api, self._path = api, path
        self._acknowledged: set[str] = set()
        self._stop = threading.Event()
        self._task = pool.submit(self._write)

    def _write(self) -> None:
        number = 0
        while not self._stop.wait(PAUSE_S):
            number += 1
            # A write may fail during a failover, and its outcome is then unknown.
            if self._api.status("POST", self._path, item(f"item-{number}")) == 201:
                self._acknowledged.add(f"item-{number}")

    def wait_for_progress(self) -> None:
        goal = len(self._acknowledged) + WRITES_BETWEEN_STEPS
        wait_for(f"writes to {self._path}", lambda: len(self._acknowledged) >= goal)

    def stop_and_check(self) -> None:
        self._stop.set()
        self._task.result()
        wait_for("the watch cache", lambda: self._api.status("GET", self._path) == 200)
        stored = set(map(name_of, self._api.get(self._path)["items"]))
        require_equal(self._acknowledged - stored, set(), f"lost writes to {self._path}")
