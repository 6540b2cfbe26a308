"""Measures how fast a fourth node gets its share of 256 small shards, and how much that delays puts.

    python3 node/benches/shards/rebalancing.py target/release/understudy

Puts arrive at a fixed rate, in windows of two seconds. Rebalancing begins a minute after the node joins.
"""

import json
import statistics
import sys
import time

from cluster import KEYS, Cluster, cluster_with, running

SHARDS = 256
SECONDS_MAX = 600
LOAD = f"bench --rate 1000 --keys {KEYS} --duration 2 --warm-up 1 --clients 4 --in-flight 256 -o json"


def new_node(cluster: Cluster) -> tuple[int, bool]:
    """Returns the new node's number of copies, and whether it has nine tenths of its share of both roles."""
    nodes = json.loads(cluster.run("cluster nodes -o json"))["nodes"]
    new = next(node for node in nodes if node["name"] == "new")
    roles = ("primaries", "secondaries")
    has_share = all(new[role] >= 0.9 * statistics.mean(node[role] for node in nodes) for role in roles)
    return sum(new[role] for role in roles), has_share


def measure(cluster: Cluster) -> None:
    cluster.run("cluster wait --nodes 4 --timeout 90")
    before: list[float] = []
    during: list[float] = []
    began, copies, has_share = time.monotonic(), 0, False
    deadline = began + SECONDS_MAX
    while not has_share:
        if time.monotonic() > deadline:
            sys.exit(f"the new node has only {copies} copies after {SECONDS_MAX} s")
        result = json.loads(cluster.run(LOAD))
        if result["failed"] or result["unknown"]:
            sys.exit(f"puts failed: {result}")
        copies, has_share = new_node(cluster)
        (during if copies else before).append(result["latency"]["p99_us"] / 1_000)
        began = began if copies else time.monotonic()
    print(f"The new node got {copies} copies within {time.monotonic() - began:.0f} s")
    for name, p99s in (("before", before), ("during", during)):
        figures = f"median {statistics.median(p99s):.1f} ms, worst {max(p99s):.1f} ms"
        print(f"p99 of puts {name} rebalancing, in {len(p99s)} windows: {figures}")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    with (
        cluster_with(sys.argv[1], SHARDS) as cluster,
        running(cluster.binary, "node", "--name=new", f"--managers={cluster.manager}", "--log-level=error"),
    ):
        measure(cluster)


if __name__ == "__main__":
    main()
