"""Defines the workloads, and measures one of them in a new cluster."""

import json
from dataclasses import dataclass
from pathlib import Path

import lockstep
import stages
from callgrind import Profile
from cluster import NODES, Cluster
from counts import Counts, summarize
from errors import CountError
from http_load import BALANCE, HttpCalls, HttpLoad
from processes import TIMEOUT_SECONDS, Process, Sandbox, sandbox

CLIENTS = 64
KEYS = 2_000
WARM_UP_STEPS = 64
"""Enough to connect all clients, and to write most keys once."""
HTTP_WARM_UP_STEPS = 16
"""The accounts exist already, so this only has to start all clients and to connect the nodes."""
STEPS = 16
"""Two seconds of the stepped clock, a multiple of the intervals of all frequent timers."""

_LOAD = (f"--clients={CLIENTS}", "--value-size=256", f"--keys={KEYS}", "--duration=3600")
_BENCH = ("bench", "--in-flight=1", "--warm-up=0")
_NAMESPACE = "bench"
_CREATE = ("namespace", "create", _NAMESPACE)
_CREATE_IN_SYNC = (*_CREATE, "--mode=in_sync")
_CREATE_TRANSACTIONS = (*_CREATE_IN_SYNC, "--transactions")
_ENABLE_ETCD = ("etcd", "enable")
_LONG_TIMEOUTS = tuple(f"--{name}-ms={TIMEOUT_SECONDS * 1000}" for name in ("deadline", "attempt-timeout"))
_READ_STAGES = (stages.CLIENTS, stages.DRIVER)


@dataclass(frozen=True)
class Workload:
    name: str
    setup: tuple[str, ...] = _CREATE
    load: tuple[str, ...] | HttpCalls = _BENCH
    """The arguments of `understudy`, or the calls of HTTP clients."""
    metric: str = "understudy_store_records_total"
    """The counter of the nodes that shows the number of operations."""
    increments: int = NODES
    """The amount by which one operation raises the sum of `metric` over the nodes."""
    stages: tuple[str, ...] = stages.STAGES
    """The stages that every operation passes through."""
    profiles_client: bool = False
    steps_max: int = 4
    """A bound on the mean steps of an operation. A forwarded write takes up to three."""


def _reads(name: str, load: tuple[str, ...] | HttpCalls, setup: tuple[str, ...] = _CREATE) -> Workload:
    return Workload(name, setup, load, "understudy_reads_primary_total", increments=1, stages=_READ_STAGES)


WORKLOADS = {
    workload.name: workload
    for workload in (
        Workload("payment", _CREATE_IN_SYNC, HttpCalls(pays=True, forwarded=False)),
        Workload("payment_forwarded", _CREATE_IN_SYNC, HttpCalls(pays=True, forwarded=True)),
        Workload(
            "transfer",
            _CREATE_TRANSACTIONS,
            HttpCalls(pays=True, forwarded=False, transfers=True),
            # The number of records varies, because one record deletes several decisions.
            "understudy_requests_total",
            increments=1,
            steps_max=8,
        ),
        _reads("http_get", HttpCalls(pays=False, forwarded=False), _CREATE_IN_SYNC),
        _reads("http_get_forwarded", HttpCalls(pays=False, forwarded=True), _CREATE_IN_SYNC),
        Workload("in_sync", _CREATE_IN_SYNC),
        Workload("in_sync_transactions", _CREATE_TRANSACTIONS),
        Workload("lazy"),
        Workload("unary", load=(*_BENCH, "--transport=unary")),
        Workload("ttl", load=(*_BENCH, "--ttl-ms=3600000")),
        Workload("five_puts", load=(*_BENCH, "--transaction-puts=5")),
        Workload("256_shards", (*_CREATE, "--shards=256")),
        _reads("read", (*_BENCH, "--puts=0")),
        Workload("etcd", _ENABLE_ETCD, ("bench", "etcd")),
        _reads("etcd_get", ("bench", "etcd", "--gets"), _ENABLE_ETCD),
        Workload("client", stages=(), profiles_client=True),
    )
}


def measure(workload: Workload, binary: Path, load_binary: Path, steps: int, *, misses: bool) -> Counts:
    with sandbox() as box:
        box.simulates_caches = misses
        clock = lockstep.Clock(box)
        cluster = Cluster(box, binary, profiled=not workload.profiles_client)
        cluster.command(*workload.setup)
        cluster.wait_until_healthy()
        http = _connect_http(workload.load, box, cluster) if isinstance(workload.load, HttpCalls) else None
        for server in (cluster.manager, *cluster.nodes):
            server.pause()
        clock.advance()
        bench = [] if http else [_start_bench(workload, box, cluster, load_binary)]
        window = _Window(workload, cluster, bench if workload.profiles_client else cluster.nodes)
        warm_up = [None] * (HTTP_WARM_UP_STEPS if http else WARM_UP_STEPS)
        for on_idle in (*warm_up, window.open, *[None] * (steps - 1), window.close):
            if http:
                http.take_turn()
            lockstep.step(clock, [*bench, *cluster.nodes, cluster.manager], on_idle)
    if not CLIENTS * steps / workload.steps_max <= window.operations <= CLIENTS * steps * 1.05:
        raise CountError(
            f"{workload.name}: {workload.metric} shows {window.operations:.0f} operations, "
            f"which {CLIENTS} healthy clients do not make in {steps} steps"
        )
    return summarize(window.threads, window.operations, client=workload.profiles_client)


def _start_bench(workload: Workload, box: Sandbox, cluster: Cluster, binary: Path) -> Process:
    assert isinstance(workload.load, tuple)
    # With more threads, the client's count would depend on how they share the work.
    box.environment |= {"UNDERSTUDY_MACHINE": "processors=1", "TOKIO_WORKER_THREADS": "1"}
    command = [str(binary), *workload.load, *_LOAD, f"--endpoints={','.join(cluster.node_urls)}"]
    return box.start("load", command, profiled=workload.profiles_client)


def _connect_http(calls: HttpCalls, box: Sandbox, cluster: Cluster) -> HttpLoad:
    """Creates the accounts, and connects the clients."""
    accounts = [f"balance/{number}" for number in range(KEYS)]
    file = box.directory / "accounts.jsonl"
    file.write_text(
        "".join(json.dumps({"key": key, "value": {"counter": BALANCE}}) + "\n" for key in accounts)
    )
    cluster.command("import", str(file), f"--namespace={_NAMESPACE}", *_LONG_TIMEOUTS)
    locations = cluster.locate(_NAMESPACE, accounts)
    return HttpLoad(calls, _NAMESPACE, locations, cluster.list_nodes(), CLIENTS, box.cleanup)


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
