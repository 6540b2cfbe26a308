"""A cluster of one manager and four nodes, in which n1 has all primaries and n4 has no replica."""

import asyncio
import json
import os
import re
import subprocess
import threading
from pathlib import Path
from typing import Any

from client import Address, require

# Each run has its own loopback address, so that concurrent runs can use the same ports.
HOST = "127.{}.{}.{}".format(*(os.getpid() + (1 << 16)).to_bytes(3))
NODES = ["n1", "n2", "n3", "n4"]
PRIMARY, SECONDARIES, FORWARDER = "n1", ["n2", "n3"], "n4"
SHARDS = [("shop", 0), ("shop", 1), ("etcd", 0)]
# The offsets of a member's ports. A slow link listens at LINK + PUBLIC and LINK + INTERNAL.
PUBLIC, INTERNAL, ADMIN, PROXY, LINK = 0, 1, 2, 3, 5
SAMPLE_INTERVAL_S = 0.01


def address(member: str, offset: int = PUBLIC) -> Address:
    return HOST, 17420 + 10 * ["manager", *NODES].index(member) + offset


def endpoint(member: str, offset: int = PUBLIC) -> str:
    return "{}:{}".format(*address(member, offset))


class Cluster:
    def __init__(self, binary: Path, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # The highest anonymous resident memory that each node has had.
        self.peak_mib = dict.fromkeys(NODES, 0)
        self._binary = str(binary)
        self._closed = threading.Event()
        threading.Thread(target=self._sample_memory, daemon=True).start()

    async def start(self, lease_ms: int, node_flags: list[str], has_slow_links: bool) -> None:
        def start_node(name: str) -> None:
            flags = [f"--name={name}", f"--managers={endpoint('manager', INTERNAL)}", *node_flags]
            if has_slow_links:
                flags.append(f"--advertise-inside={endpoint(name, LINK + PUBLIC)}")
                flags.append(f"--advertise-internal={endpoint(name, LINK + INTERNAL)}")
            self._start_server("node", name, flags)

        founding = ["--id=1", f"--initial-managers=1@{endpoint('manager', INTERNAL)}"]
        # Only a condition may move a primary or a replica.
        fixed = ["--balance-after-ms=0", "--founding-replace-after-ms=600000"]
        self._start_server("manager", "manager", [*founding, f"--founding-lease-ms={lease_ms}", *fixed])
        for name in [PRIMARY, *SECONDARIES]:
            start_node(name)
        await self._wait_for_nodes(3)
        # The greedy neighbour overwrites a log of the default size in a second, and a watch then gets a gap.
        await self.run(f"namespace create shop --shards=2 --mode=in_sync --transactions --log-bytes={2**32}")
        await self.run("etcd enable")
        await self.run("cluster wait")
        start_node(FORWARDER)
        for namespace, shard in SHARDS:
            await self.run(f"cluster transfer {shard} --namespace={namespace} --to={PRIMARY}")
        await self._wait_for_nodes(4)
        await self.run("cluster wait")

    def _start_server(self, role: str, name: str, flags: list[str]) -> None:
        ports = {"public": PUBLIC, "internal": INTERNAL, "admin": ADMIN}
        listen = [f"--listen-{port}={endpoint(name, offset)}" for port, offset in ports.items()]
        self.spawn(name, [self._binary, role, f"--data-dir={name}.data", *listen, *flags])

    def spawn(self, name: str, command: Any) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(command, cwd=self.directory, stdout=log, stderr=log)

    async def _wait_for_nodes(self, count: int) -> None:
        for _ in range(300):
            require(not self.exited(), f"{self.exited()} exited at the start")
            if [it["state"] for it in (await self.run("cluster nodes"))["nodes"]] == ["up"] * count:
                return
            await asyncio.sleep(0.1)
        require(False, f"fewer than {count} nodes have started")

    async def run(self, arguments: str) -> Any:
        command = [self._binary, *arguments.split(), f"--endpoints={endpoint('manager')}", "--output=json"]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)
        require(done.returncode == 0, f"{arguments}: {done.stderr}")
        return json.loads(done.stdout)

    async def primaries(self) -> list[tuple[str, int]]:
        """Returns the node and the epoch of each shard's primary."""
        names = {it["id"]: it["name"] for it in (await self.run("cluster nodes"))["nodes"]}
        shards = [(await self.run(f"cluster shards --namespace={name}"))["shards"][i] for name, i in SHARDS]
        return [(names.get(it["primary"], "none"), it["epoch"]) for it in shards]

    def exited(self) -> list[str]:
        return [name for name, process in self.processes.items() if process.poll() is not None]

    def _sample_memory(self) -> None:
        while not self._closed.wait(SAMPLE_INTERVAL_S):
            for name in NODES:
                try:
                    status = Path(f"/proc/{self.processes[name].pid}/status").read_text()
                except (KeyError, OSError):
                    continue
                if found := re.search(r"RssAnon:\s*(\d+)", status):
                    self.peak_mib[name] = max(self.peak_mib[name], int(found[1]) >> 10)

    def close(self) -> None:
        self._closed.set()
        for process in self.processes.values():
            process.kill()
            process.wait()
