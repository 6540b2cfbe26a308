"""Defines the workloads, and measures one of them in a new cluster."""

from dataclasses import dataclass
from pathlib import Path

import lockstep
import stages
from callgrind import Profile
from cluster import NODES, Cluster
from counts import Counts, summarize
from errors import CountError
from processes import Process, sandbox

CLIENTS = 64
WARM_UP_STEPS = 64
"""Enough to connect all clients, and to write most keys once."""
STEPS = 16
"""Two seconds of the stepped clock, a multiple of the intervals of all frequent timers."""

_LOAD = (f"--clients={CLIENTS}", "--value-size=256", "--keys=2000", "--duration=3600")
_CREATE = ("namespace", "create", "bench")
_READ_STAGES = (stages.CLIENTS, stages.DRIVER)


@dataclass(frozen=True)
class Workload:
    name: str
    setup: tuple[str, ...] = _CREATE
    load: tuple[str, ...] = ("bench", "--in-flight=1", "--warm-up=0")
    metric: str = "understudy_store_records_total"
    """The counter of the nodes that shows the number of operations."""
    increments: int = NODES
    """The amount by which one operation raises the sum of `metric` over the nodes."""
    stages: tuple[str, ...] = stages.STAGES
    """The stages that every operation passes through."""
    profiles_client: bool = False


WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("lazy"),
        Workload("in_sync", setup=(*_CREATE, "--mode=in_sync")),
        Workload(
            "read",
            load=(*Workload.load, "--puts=0"),
            metric="understudy_reads_primary_total",
            increments=1,
            stages=_READ_STAGES,
        ),
        Workload("etcd", setup=("etcd", "enable"), load=("bench", "etcd")),
        Workload(
            "etcd_get",
            setup=("etcd", "enable"),
            load=("bench", "etcd", "--gets"),
            metric="understudy_reads_primary_total",
            increments=1,
            stages=_READ_STAGES,
        ),
        Workload("client", stages=(), profiles_client=True),
    )
}


def measure(workload: Workload, binary: Path, load_binary: Path, steps: int) -> Counts:
    with sandbox() as box:
        clock = lockstep.Clock(box)
        cluster = Cluster(box, binary, profiled=not workload.profiles_client)
        cluster.command(*workload.setup)
        cluster.wait_until_healthy()
        for server in (cluster.manager, *cluster.nodes):
            server.pause()
        clock.advance()
        # With more threads, the client's count would depend on how they share the work.
        box.environment |= {"UNDERSTUDY_MACHINE": "processors=1", "TOKIO_WORKER_THREADS": "1"}
        command = [str(load_binary), *workload.load, *_LOAD, f"--endpoints={','.join(cluster.node_urls)}"]
        load = box.start("load", command, profiled=workload.profiles_client)
        processes = [load, *cluster.nodes, cluster.manager]
        window = _Window(workload, cluster, [load] if workload.profiles_client else cluster.nodes)
        for _ in range(WARM_UP_STEPS):
            lockstep.step(clock, processes)
        lockstep.step(clock, processes, window.open)
        for _ in range(steps - 1):
            lockstep.step(clock, processes)
        lockstep.step(clock, processes, window.close)
    # An operation takes at most two steps: one to reach the secondaries, and one for their acks.
    if not CLIENTS * steps / 4 <= window.operations <= CLIENTS * steps * 1.05:
        raise CountError(
            f"{workload.name}: {workload.metric} shows {window.operations:.0f} operations, "
            f"which {CLIENTS} healthy clients do not make in {steps} steps"
        )
    return summarize(window.threads, window.operations, client=workload.profiles_client)


class _Window:
    """Collects the profiles and the number of operations between two steps."""

    def __init__(self, workload: Workload, cluster: Cluster, profiled: list[Process]) -> None:
        self._workload = workload
        self._cluster = cluster
        self._profiled = profiled
        self.operations = 0.0
        self.threads: list[tuple[str, Profile]] = []

    def open(self, process: Process) -> None:
        self.operations -= self._operations_so_far(process)
        if process in self._profiled:
            process.wait_until_idle()
            process.start_counting()

    def close(self, process: Process) -> None:
        if process in self._profiled:
            self.threads += process.finish_counting()
        self.operations += self._operations_so_far(process)

    def _operations_so_far(self, process: Process) -> float:
        if process not in self._cluster.nodes:
            return 0
        return self._cluster.metric(process, self._workload.metric) / self._workload.increments
