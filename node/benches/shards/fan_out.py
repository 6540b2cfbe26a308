"""Measures how the memory of a watch and the CPU time of a scan grow with the number of shards.

    python3 node/benches/shards/fan_out.py target/release/understudy

Each number of shards gets a new cluster of three nodes on loopback. The figures are sums over the nodes.
"""

import json
import sys
import time
from contextlib import ExitStack, closing

from cluster import Cluster, cluster_with

SHARDS = (16, 256)
WATCHES = 40
SCAN_SECONDS = 3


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
