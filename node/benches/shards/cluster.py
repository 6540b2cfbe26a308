"""Runs a cluster of three nodes on loopback."""

import http.client
import itertools
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

KEYS = 2_000
TIMEOUT_SECONDS = 120


@dataclass
class Cluster:
    binary: str
    addresses: list[str]
    """The public addresses of the nodes."""
    manager: str
    """The manager's internal address."""
    pids: list[int]
    data_dir: str

    def run(self, arguments: str, rows: str = "", timeout: float = TIMEOUT_SECONDS) -> str:
        command = [self.binary, *arguments.split(), "--endpoints", self.addresses[0]]
        return subprocess.check_output(command, input=rows, text=True, timeout=timeout)

    def connect(self, client: int = 0) -> http.client.HTTPConnection:
        address = self.addresses[client % len(self.addresses)]
        return http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)

    def memory_kib(self) -> int:
        statuses = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return sum(int(status.split("RssAnon:")[1].split()[0]) for status in statuses)

    def cpu_ms(self) -> float:
        stats = (Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in self.pids)
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) * 1_000 / os.sysconf("SC_CLK_TCK")


@contextmanager
def running(*command: str) -> Iterator[subprocess.Popen[str]]:
    """Runs a server with a temporary data directory."""
    with tempfile.TemporaryDirectory() as directory:
        arguments = [*command, "--port-base=0", f"--data-dir={directory}/data"]
        with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield process
            finally:
                process.terminate()


@contextmanager
def local_cluster(binary: str) -> Iterator[Cluster]:
    with running(binary, "dev", "--output=json") as dev:
        lines = itertools.takewhile(lambda line: not line.startswith("}"), dev.stdout or [])
        started = json.loads("".join(lines) + "}")
        manager, *nodes = started["members"]
        addresses = [node["endpoint"].removeprefix("http://") for node in nodes]
        pids = [node["pid"] for node in nodes]
        yield Cluster(binary, addresses, manager["internal"], pids, started["data_dir"])


@contextmanager
def cluster_with(binary: str, shards: int) -> Iterator[Cluster]:
    """Runs a cluster whose namespace `bench` has this many shards, and `KEYS` objects."""
    with local_cluster(binary) as cluster:
        cluster.run(f"namespace create bench --shards {shards}")
        cluster.run("cluster wait --timeout 90")
        cluster.run("import --namespace bench", "key,value\n" + "".join(f"k{n},v\n" for n in range(KEYS)))
        yield cluster
