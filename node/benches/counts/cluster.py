"""Starts one manager and three nodes on free loopback ports."""

import http.client
import json
import random
import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from errors import CountError
from processes import TIMEOUT_SECONDS, Process, Sandbox, run

NODES = 3

_HOST = "127.0.0.1"
_PORTS_PER_PROCESS = 3
# Below the ephemeral ports, so that no outgoing connection takes a port before its server has started.
_PORTS = range(20_000, 32_000, 10)


@dataclass(frozen=True)
class Node:
    id: int
    address: tuple[str, int]
    """The host and the public port."""


@dataclass(frozen=True)
class Location:
    """The shard of a key."""

    shard: int
    primary: int
    """The id of a node."""


class Cluster:
    def __init__(self, sandbox: Sandbox, binary: Path, *, profiled: bool) -> None:
        self._binary = str(binary)
        # The numbers of threads follow from the number of processors, and must be the same on all machines.
        sandbox.environment["UNDERSTUDY_MACHINE"] = "processors=2"
        manager_port, *node_ports = (reserve_ports(sandbox.cleanup) for _ in range(1 + NODES))
        self._manager_url = f"http://{_HOST}:{manager_port}"
        self.node_urls = [f"http://{_HOST}:{port}" for port in node_ports]

        def start(role: str, name: str, port: int, *flags: str) -> Process:
            common = [f"--name={name}", f"--port-base={port}", f"--data-dir={sandbox.directory / name}"]
            command = [self._binary, role, *common, *flags]
            return sandbox.start(name, command, profiled=profiled and role == "node")

        internal = f"{_HOST}:{manager_port + 1}"
        # The leases are long, because the nodes start in real time and many times slower than usual.
        leases = ("--founding-lease-ms=30000", "--founding-heartbeat-interval-ms=2000")
        self.manager = start(
            "manager", "manager", manager_port, "--id=1", f"--initial-managers=1@{internal}", *leases
        )
        self.nodes = [
            start("node", f"node-{number}", port, f"--managers={internal}")
            for number, port in enumerate(node_ports, 1)
        ]
        self._ports = {node.name: port for node, port in zip(self.nodes, node_ports, strict=True)}
        self.wait_until_healthy()

    def command(self, *arguments: str) -> str:
        return run([self._binary, *arguments, f"--endpoints={self._manager_url}"])

    def wait_until_healthy(self) -> None:
        """Waits until all nodes are up, and every shard has a primary and all its replicas."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            for process in (self.manager, *self.nodes):
                process.check_running()
            try:
                return self._check_healthy()
            except CountError as error:
                if time.monotonic() > deadline:
                    raise CountError(f"the cluster did not become healthy: {error}") from error
            time.sleep(0.2)

    def _check_healthy(self) -> None:
        status = json.loads(self.command("cluster", "status", "--output=json"))
        wanted = {"nodes_up": NODES, "shards_without_primary": 0, "shards_short_of_copies": 0}
        for key, value in wanted.items():
            if status[key] != value:
                raise CountError(f"{key} is {status[key]}")

    def list_nodes(self) -> list[Node]:
        """Returns the nodes in the order of `nodes`. Their ids depend on the order of their registration."""
        listed = json.loads(self.command("cluster", "nodes", "--output=json"))["nodes"]
        ids = {node["name"]: node["id"] for node in listed}
        return [Node(ids[name], (_HOST, port)) for name, port in self._ports.items()]

    def locate(self, namespace: str, keys: Iterable[str]) -> dict[str, Location]:
        """Returns the shard and the primary of each key. The keys must have no tag in braces."""
        listed = json.loads(self.command("cluster", "shards", f"--namespace={namespace}", "--output=json"))
        by_index = {shard["shard"]: Location(shard["shard"], shard["primary"]) for shard in listed["shards"]}
        return {key: by_index[crc32c(key.encode()) % len(by_index)] for key in keys}

    def metric(self, node: Process, name: str) -> float:
        admin_port = self._ports[node.name] + 2
        try:
            connection = http.client.HTTPConnection(_HOST, admin_port, timeout=TIMEOUT_SECONDS)
            with closing(connection):
                connection.request("GET", "/metrics")
                lines = connection.getresponse().read().decode().splitlines()
        except (OSError, http.client.HTTPException) as error:
            raise CountError(f"cannot read the metrics of {node.name}: {error}") from error
        values = [float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", name + "{"))]
        if not values:
            raise CountError(f"{node.name} has no metric {name}")
        return sum(values)


def crc32c(data: bytes) -> int:
    """The checksum that assigns a key to its shard."""
    crc = 0xFFFF_FFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F6_3B78 if crc & 1 else 0)
    return crc ^ 0xFFFF_FFFF


def reserve_ports(cleanup: ExitStack) -> int:
    """Returns the first of a block of free ports, which an abstract socket reserves until the cleanup.

    The local clusters of `understudy` and the fault harness use the same socket names.
    """
    for base in random.sample(_PORTS, 200):
        try:
            cleanup.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0understudy-port-{base}")
            for port in range(base, base + _PORTS_PER_PROCESS):
                with socket.socket() as probe:
                    probe.bind((_HOST, port))
        except OSError:
            continue
        return base
    raise CountError(f"no free ports between {_PORTS.start} and {_PORTS.stop}")
