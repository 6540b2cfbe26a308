"""A cluster of real processes on the loopback interface, which checks can kill, freeze and partition."""

import asyncio
import contextlib
import json
import signal
import socket
from pathlib import Path
from typing import Any

from .expect import eventually
from .freezing import freeze
from .network import Network
from .store import Store

# No failover may add attempts in a cluster with one node, however busy the machine is.
STEADY_LEASE_MS = 600_000
# A failover waits for the lease. A shorter lease would expire by accident on a busy machine.
FAILOVER_LEASE_MS = 2000


class CommandFailed(Exception):
    """A command of the program understudy has failed."""


class Server:
    """One manager or node, which keeps its ports across restarts."""

    def __init__(self, binary: Path, directory: Path, role: str, name: str) -> None:
        self.name = name
        # Bound sockets that do not listen keep the kernel from giving the ports to other programs.
        self._reservations = [reserve_port() for _ in range(3)]
        self.public, self.internal, admin = (f"127.0.0.1:{it.getsockname()[1]}" for it in self._reservations)
        self.command = [str(binary), role, f"--name={name}", f"--data-dir={directory / name}"]
        self.command += [f"--listen-public={self.public}", f"--listen-internal={self.internal}"]
        self.command += [f"--listen-admin={admin}"]
        self._log = directory / f"{name}.log"
        self._process: asyncio.subprocess.Process | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    async def start(self) -> None:
        with self._log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self.command, stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log
            )

    async def kill(self) -> None:
        if self._process is not None:
            self._signal(signal.SIGKILL)
            await self._process.wait()
            self._process = None

    def freeze(self) -> None:
        if self._process is not None and self._process.returncode is None:
            freeze(self._process.pid)

    def thaw(self) -> None:
        self._signal(signal.SIGCONT)

    def check_alive(self) -> None:
        if self._process is not None and self._process.returncode is not None:
            raise RuntimeError(f"{self.name} exited with status {self._process.returncode}; see {self._log}")

    async def close(self) -> None:
        await self.kill()
        for reservation in self._reservations:
            reservation.close()

    def _signal(self, number: int) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.send_signal(number)


class Cluster:
    """One manager and some nodes. By default, a namespace has a replica on every node."""

    def __init__(self, binary: Path, directory: Path, nodes: int) -> None:
        self.directory = directory
        self._binary = binary
        self.manager = Server(binary, directory, "manager", "manager")
        self.manager.command += [
            "--id=1",
            f"--founding-lease-ms={STEADY_LEASE_MS if nodes == 1 else FAILOVER_LEASE_MS}",
            "--founding-replace-after-ms=600000",
            "--balance-after-ms=0",
        ]
        self.nodes = [Server(binary, directory, "node", f"node-{index}") for index in range(nodes)]
        for node in self.nodes:
            node.command += ["--shard-threads=1"]
        self.network = Network()
        self.store = Store([node.public for node in self.nodes])

    async def start(self, has_relays: bool) -> None:
        """With `has_relays`, the servers reach each other through `network`, which can isolate one."""
        servers = (self.manager, *self.nodes)
        advertised = {
            it: await self.network.add(it.internal) if has_relays else it.internal for it in servers
        }
        self.manager.command += [f"--initial-managers=1@{advertised[self.manager]}/{self.manager.public}"]
        for node in self.nodes:
            node.command += [f"--managers={advertised[self.manager]}"]
        for server in servers:
            server.command += [f"--advertise-internal={advertised[server]}"]
            await server.start()
        await self.wait_until_healthy()

    async def close(self) -> None:
        for server in (*self.nodes, self.manager):
            await server.close()
        await self.network.close()
        await self.store.close()

    async def command(self, *arguments: str) -> Any:
        """Runs a command against the cluster, and returns its output, which is decoded if it is JSON."""
        options = [f"--endpoints=http://{self.manager.public}", "--output=json", "--deadline-ms=120000"]
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            self._binary, *arguments, *options, stdin=asyncio.subprocess.DEVNULL, stdout=pipe, stderr=pipe
        )
        try:
            output, errors = await process.communicate()
        except asyncio.CancelledError:
            process.kill()
            await process.wait()
            raise
        if process.returncode != 0:
            raise CommandFailed(f"understudy {' '.join(arguments)}: {errors.decode().strip()}")
        return json.loads(output) if output.startswith(b"{") else output

    async def create_namespace(self, name: str, *options: str, shards: int = 1, copies: int = 0) -> None:
        layout = [f"--copies={copies or len(self.nodes)}", f"--shards={shards}"]
        await self.command("namespace", "create", name, *layout, *options)
        await self.wait_until_healthy()

    async def primary(self, namespace: str, shard: int = 0) -> Server | None:
        """Returns the primary of a shard, or None during a failover."""
        shards = (await self.command("cluster", "shards", f"--namespace={namespace}"))["shards"]
        node_id = shards[shard]["primary"]
        names = {node["id"]: node["name"] for node in (await self.command("cluster", "nodes"))["nodes"]}
        return next((node for node in self.nodes if node.name == names.get(node_id)), None)

    async def wait_for_primary(
        self, namespace: str, other_than: Server | None = None, shard: int = 0
    ) -> Server:
        found: list[Server] = []

        async def is_found() -> bool:
            primary = await self.primary(namespace, shard)
            found.extend([] if primary is None or primary is other_than else [primary])
            return bool(found)

        await eventually(f"the namespace {namespace} has a primary", is_found)
        return found[0]

    async def wait_until_healthy(self) -> None:
        """Waits until all replicas are up, and all orphans have been resubmitted."""
        await eventually("the cluster is healthy", self._is_healthy)

    async def _is_healthy(self) -> bool:
        for server in (self.manager, *self.nodes):
            server.check_alive()
        try:
            status = await self.command("cluster", "status")
        except CommandFailed:
            return False
        problems = ("shards_without_primary", "shards_short_of_copies", "open_cuts", "orphans")
        has_all_features = status["feature_level"]["level"] == status["feature_level"]["newest"]
        is_complete = status["nodes_up"] == len(self.nodes) and not any(status[name] for name in problems)
        return bool(is_complete and has_all_features)


def reserve_port() -> socket.socket:
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("127.0.0.1", 0))
    return reservation
