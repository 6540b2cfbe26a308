"""Measures how the memory of a watch and the CPU time of a scan grow with the number of shards.

    python3 node/benches/fan_out.py target/release/understudy

Each number of shards gets a new cluster of three nodes on loopback. The figures are sums over the nodes.
"""

import http.client
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

SHARDS = (16, 256)
KEYS = 2_000
WATCHES = 40
SCAN_SECONDS = 3
TIMEOUT_SECONDS = 120


@dataclass
class Cluster:
    address: str
    pids: list[int]

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)

    def memory_kib(self) -> int:
        statuses = (Path(f"/proc/{pid}/status").read_text() for pid in self.pids)
        return sum(int(status.split("RssAnon:")[1].split()[0]) for status in statuses)

    def cpu_ms(self) -> float:
        stats = (Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split() for pid in self.pids)
        return sum(int(stat[11]) + int(stat[12]) for stat in stats) * 1_000 / os.sysconf("SC_CLK_TCK")


@contextmanager
def cluster_with(binary: str, shards: int) -> Iterator[Cluster]:
    """Runs a cluster whose namespace `bench` has this many shards, and `KEYS` objects."""
    with tempfile.TemporaryDirectory() as directory:
        command = [binary, "dev", "--port-base", "0", "--data-dir", f"{directory}/cluster"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as dev:
            try:
                nodes = []
                for line in dev.stdout or []:
                    if line.startswith("ready"):
                        break
                    if line.startswith("node-"):
                        nodes.append(line.split())
                address = nodes[0][2].removeprefix("http://")

                def run(arguments: str, rows: str = "") -> None:
                    command = [binary, *arguments.split(), "--endpoints", address]
                    subprocess.check_output(command, input=rows, text=True, timeout=TIMEOUT_SECONDS)

                run(f"namespace create bench --shards {shards}")
                run("cluster wait --timeout 90")
                run("import --namespace bench", "key,value\n" + "".join(f"k{n},v\n" for n in range(KEYS)))
                yield Cluster(address, [int(node[-1]) for node in nodes])
            finally:
                dev.terminate()


def kib_per_watch(cluster: Cluster) -> float:
    time.sleep(2)
    before = cluster.memory_kib()
    with ExitStack() as watches:
        for _ in range(WATCHES):
            connection = watches.enter_context(closing(cluster.connect()))
            connection.request("GET", "/v1/bench/watch")
            if watches.enter_context(connection.getresponse()).status != 200:
                sys.exit("a watch was refused")
        time.sleep(3)
        return (cluster.memory_kib() - before) / WATCHES


def cpu_ms_per_page(cluster: Cluster) -> float:
    """Returns the CPU time for a page of ten keys, without the time that the nodes use at rest."""
    time.sleep(2)
    before = cluster.cpu_ms()
    time.sleep(SCAN_SECONDS)
    at_rest = cluster.cpu_ms() - before
    before, until, pages, token = cluster.cpu_ms(), time.monotonic() + SCAN_SECONDS, 0, None
    with closing(cluster.connect()) as connection:
        while time.monotonic() < until:
            query = f"limit=10&page_token={token}" if token else "limit=10"
            connection.request("GET", f"/v1/bench/objects?{query}")
            token = json.load(connection.getresponse())["page_token"]
            pages += 1
    return (cluster.cpu_ms() - before - at_rest) / pages


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    results = []
    for shards in SHARDS:
        with cluster_with(sys.argv[1], shards) as cluster:
            results.append((kib_per_watch(cluster), cpu_ms_per_page(cluster)))
    for name, few, many in zip(("KiB per watch", "CPU ms per page"), *results, strict=True):
        figures = f"{few:.2f} with {SHARDS[0]} shards, {many:.2f} with {SHARDS[1]}"
        print(f"{name}: {figures}, ratio {many / few:.2f}")


if __name__ == "__main__":
    main()
