"""The columns of the table: the conditions under which the rows run.

A condition starts, yields while the rows run, and then checks that it took effect.
"""

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import neighbours
from client import require
from cluster import NODES, PRIMARY, SECONDARIES, Cluster
from neighbours import Scene

MANY_THREADS = 16


@dataclass(frozen=True)
class Column:
    condition: Callable[[Scene], AbstractAsyncContextManager[None]]
    fails_over: bool = False
    has_slow_links: bool = False
    threads: int = 2
    memory_mib: int = 256
    put_bytes: int = 100

    @property
    def lease_ms(self) -> int:
        """A failover has to fit into an etcd call's deadline. Otherwise a busy machine must cause none."""
        return 3000 if self.fails_over else 10_000

    @property
    def direct_nodes(self) -> list[str]:
        """The managers choose the successor of a failed primary, so the client calls both candidates."""
        return SECONDARIES if self.fails_over else [PRIMARY]


@asynccontextmanager
async def killed(scene: Scene) -> AsyncIterator[None]:
    process = scene.cluster.processes.pop(PRIMARY)
    process.kill()
    process.wait()
    yield


@asynccontextmanager
async def frozen(scene: Scene) -> AsyncIterator[None]:
    scene.cluster.processes[PRIMARY].send_signal(signal.SIGSTOP)
    yield


@asynccontextmanager
async def restarted(scene: Scene) -> AsyncIterator[None]:
    process = scene.cluster.processes[PRIMARY]
    process.terminate()
    status = await asyncio.to_thread(process.wait, 60)
    require(status == 0, f"the primary exited with status {status}")
    scene.cluster.spawn(PRIMARY, process.args)
    yield
    await scene.cluster.run("cluster wait")


@asynccontextmanager
async def many_threads(scene: Scene) -> AsyncIterator[None]:
    yield
    for node in NODES:
        threads = count_data_threads(scene.cluster, node)
        require(threads == MANY_THREADS, f"{node} has {threads} data threads")


def count_data_threads(cluster: Cluster, node: str) -> int:
    names = Path(f"/proc/{cluster.processes[node].pid}/task").glob("*/comm")
    return len({name for it in names if (name := it.read_text()).startswith("data-")})


COLUMNS = {
    "killed": Column(killed, fails_over=True),
    "frozen": Column(frozen, fails_over=True),
    "restarted": Column(restarted, fails_over=True),
    "slow_link": Column(neighbours.fill_link, has_slow_links=True),
    "stalled": Column(neighbours.stall),
    # With free memory, a node has no reason to disconnect the neighbour, whose watches then stay stalled.
    "watchers": Column(neighbours.stall_watches, threads=1, memory_mib=2048),
    "greedy": Column(neighbours.flood),
    # The concurrent puts all go to one shard, and exceed a sixteenth of the memory for uncommitted writes.
    "threads": Column(many_threads, threads=MANY_THREADS, memory_mib=192, put_bytes=200_000),
}
