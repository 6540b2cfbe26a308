"""A trial is one check with one client. The trials of a check run concurrently, and share clusters."""

import asyncio
import contextlib
import itertools
import os
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from understudy_client._sharding import shard_of

from .cluster import Cluster
from .driver import Client, Driver
from .grpc_proxy import GrpcProxy
from .http_proxy import HttpProxy
from .script import Script

T = TypeVar("T")

NAMESPACE = "conformance"
# With this timeout, only the script causes retries, so that checks can count attempts.
LONG_ATTEMPT_MS = 120_000
SHORT_ATTEMPT_MS = 1000


class Group:
    """The trials of one check, and the clusters that they share."""

    def __init__(self, binary: Path, directory: Path, size: int, rounds: int) -> None:
        self.rounds = rounds
        """The number of times that the check under faults repeats its faults."""
        self.resources = contextlib.AsyncExitStack()
        self.binary = binary
        self._directory = directory
        directory.mkdir()
        self._running = size
        self._waiting: list[tuple[asyncio.Future[Any], Any]] = []
        self._action: Callable[[list[Any]], Awaitable[Any]] | None = None

    async def start_cluster(self, nodes: int, has_relays: bool = False) -> Cluster:
        cluster = Cluster(self.binary, Path(tempfile.mkdtemp(prefix="", dir=self._directory)), nodes)
        self.resources.push_async_callback(cluster.close)
        await cluster.start(has_relays)
        return cluster

    async def meet(self, value: Any, action: Callable[[list[Any]], Awaitable[T]]) -> T:
        """Waits for all running trials, calls `action` once with their values, and returns its result."""
        result: asyncio.Future[T] = asyncio.Future()
        self._waiting.append((result, value))
        self._action = action
        await self._act_if_complete()
        return await result

    async def leave(self) -> None:
        """Lets the other trials continue without one that has ended."""
        self._running -= 1
        await self._act_if_complete()

    async def _act_if_complete(self) -> None:
        waiting = [(result, value) for result, value in self._waiting if not result.done()]
        if self._action is None or not waiting or len(waiting) < self._running:
            return
        self._waiting = []
        (outcome,) = await asyncio.gather(
            self._action([value for _, value in waiting]), return_exceptions=True
        )
        for result, _ in waiting:
            if result.done():
                continue
            if isinstance(outcome, BaseException):
                result.set_exception(outcome)
            else:
                result.set_result(outcome)


class Trial:
    def __init__(self, client: Client, group: Group) -> None:
        self.client = client
        self.group = group
        self.script = Script()
        self.resources = contextlib.AsyncExitStack()
        self.resources.push_async_callback(self.script.close)
        self.prefix = f"{client.name}/".encode()
        self._numbers = itertools.count(1)

    def new_key(self) -> bytes:
        return b"%s%d" % (self.prefix, next(self._numbers))

    def new_key_in(self, shard: int, shards: int) -> bytes:
        return next(key for key in iter(self.new_key, None) if shard_of(key, shards) == shard)

    def identities(self) -> list[Callable[[], str | None]]:
        """Returns a function for each way to identify writes. Each returns an idempotency key or None."""
        return [new_idempotency_key] if self.client.speaks_http else [lambda: None, new_idempotency_key]

    async def collect(self, value: T) -> list[T]:
        """Waits until all trials have reached this point, and returns the values of all."""
        return await self.group.meet(value, lambda values: asyncio.sleep(0, values))

    async def together(self, action: Callable[[], Awaitable[T]]) -> T:
        """Waits until all trials have reached this point, and then runs the action once."""
        return await self.group.meet(None, lambda _: action())

    async def wait_for_others(self) -> None:
        await self.together(lambda: asyncio.sleep(0))

    async def cluster(
        self, *options: str, nodes: int = 1, shards: int = 1, copies: int = 0, has_relays: bool = False
    ) -> Cluster:
        """Returns a new cluster that all trials share. Its namespace is created with the options."""

        async def start() -> Cluster:
            cluster = await self.group.start_cluster(nodes, has_relays)
            await cluster.create_namespace(NAMESPACE, *options, shards=shards, copies=copies)
            return cluster

        return await self.together(start)

    async def restored(self, cluster: Cluster) -> Cluster:
        """Returns a new shared cluster, which is restored from a backup of `cluster`."""

        async def restore() -> Cluster:
            backup = str(cluster.directory / "backup")
            await cluster.command("backup", "create", backup)
            restored = await self.group.start_cluster(len(cluster.nodes))
            await restored.command("restore", backup)
            await restored.wait_until_healthy()
            return restored

        return await self.together(restore)

    async def driver(
        self, cluster: Cluster, attempt_ms: int = LONG_ATTEMPT_MS, direct: bool = False
    ) -> Driver:
        """Starts a driver. Its writes follow the trial's script, unless `direct` leaves the proxy out."""
        endpoints = [node.public for node in cluster.nodes] if direct else await self.proxies(cluster)
        return await self.driver_at(endpoints, attempt_ms)

    async def driver_at(
        self,
        endpoints: list[str],
        attempt_ms: int = LONG_ATTEMPT_MS,
        direct_routing: bool = True,
        variables: Mapping[str, str] | None = None,
    ) -> Driver:
        variables = {"DIRECT_ROUTING": "on" if direct_routing else "off", **(variables or {})}
        driver = await Driver.start(self.client, endpoints, NAMESPACE, attempt_ms, variables)
        self.resources.push_async_callback(driver.close)
        return driver

    async def proxies(self, cluster: Cluster) -> list[str]:
        """Starts a proxy for each server, and returns the addresses of those for the nodes."""
        addresses: dict[str, str] = {}
        for server in (it.public for it in (cluster.manager, *cluster.nodes)):
            is_http = self.client.speaks_http
            proxy = HttpProxy(server, self.script) if is_http else GrpcProxy(server, self.script, addresses)
            await proxy.start()
            self.resources.push_async_callback(proxy.close)
            addresses[server] = proxy.address
        return [addresses[node.public] for node in cluster.nodes]


def new_idempotency_key() -> str:
    return os.urandom(12).hex()
