"""Measures how long a namespace takes to grow from one shard, and how much that delays puts.

HTTP clients put at a fixed rate, and never retry. The percentiles count from the time at which a put
was due, and the longest put from the time at which it was sent. The exit status is 1 if a put failed.
"""

import argparse
import base64
import http.client
import json
import math
import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

from cluster import Cluster, local_cluster

VALUE_BYTES = 1_000
CLIENTS = 32
KEYS_PER_CLIENT = 100
WARM_UP_SECONDS = 10
BASELINE_SECONDS = 20
AFTERMATH_SECONDS = 2
"""Puts still count as part of the growth for this long after it, so that a slow start of a shard shows."""


@dataclass
class Put:
    due: float
    sent: float
    ended: float
    error: str


def run_client(cluster: Cluster, number: int, rate: int, stop: threading.Event) -> list[Put]:
    rng, connection, puts = random.Random(number), cluster.connect(number), []
    # These keys sort between those of the fill, so puts land on both sides of the copy's progress.
    keys = [f"key-{rng.getrandbits(64):016x}" for _ in range(KEYS_PER_CLIENT)]
    due = time.monotonic() + number / rate
    while not stop.wait(due - time.monotonic()):
        body = json.dumps({"value": base64.b64encode(rng.randbytes(VALUE_BYTES * 3 // 4)).decode()})
        path = f"/v1/bench/objects/{rng.choice(keys)}"
        sent = time.monotonic()
        try:
            connection.request("PUT", path, body.encode(), {"Content-Type": "application/json"})
            response = connection.getresponse()
            text = response.read().decode()
            error = "" if response.status == 200 else f"{response.status} {text}"
        except (OSError, http.client.HTTPException) as failure:
            connection.close()
            error = repr(failure)
        puts.append(Put(due, sent, time.monotonic(), error))
        due += CLIENTS / rate
    return puts


def disk_mb(cluster: Cluster) -> int:
    # du fails if a file disappears during its walk, but still prints the total.
    du = subprocess.run(["du", "-s", "--block-size=MB", cluster.data_dir], capture_output=True, text=True)
    return int(du.stdout.split("MB")[0])


def percentiles(puts: list[Put]) -> str:
    times = sorted((put.ended - put.due) * 1_000 for put in puts)
    if not times:
        return "no puts"
    p50, p99 = (times[math.ceil(share * len(times)) - 1] for share in (0.5, 0.99))
    return f"p50 {p50:.1f} ms, p99 {p99:.1f} ms, longest {times[-1]:.0f} ms, of {len(times)} puts"


def report(puts: list[Put], began: float, ended: float) -> None:
    before = [put for put in puts if began - BASELINE_SECONDS <= put.due and put.ended < began]
    during = [put for put in puts if began <= put.ended and put.sent < ended + AFTERMATH_SECONDS]
    after = [put for put in puts if ended + AFTERMATH_SECONDS <= put.sent]
    longest = max(during, key=lambda put: put.ended - put.sent)
    pause_ms = (longest.ended - longest.sent) * 1_000
    others = [put for put in during if put.ended < longest.sent or longest.ended < put.due]
    print(f"growth             {ended - began:.1f} s")
    print(f"longest put        {pause_ms:.0f} ms, sent {longest.sent - began:.1f} s after the growth began")
    print(f"puts before        {percentiles(before)}")
    print(f"other puts during  {percentiles(others)}")
    print(f"puts after         {percentiles(after)}")


def measure(cluster: Cluster, args: argparse.Namespace) -> None:
    timeout = 120 + args.megabytes
    cluster.run(f"namespace create bench --shards 1 {args.policy}")
    cluster.run("cluster wait --timeout 90")
    # A benchmark of gets first writes all its keys.
    size = args.object_bytes
    keys = args.megabytes * 1_000_000 // size
    fill = f"bench --puts 0 --keys {keys} --value-size {size} --rate 100 --warm-up 0 --duration 1"
    cluster.run(fill, timeout=timeout)
    print(f"{keys} objects of {size} bytes, {args.rate} puts a second, 1 to {args.shards} shards")
    stop = threading.Event()
    with ThreadPoolExecutor(CLIENTS + 1) as pool:
        try:
            clients = [pool.submit(run_client, cluster, n, args.rate, stop) for n in range(CLIENTS)]
            time.sleep(WARM_UP_SECONDS + BASELINE_SECONDS)
            disk, began = [disk_mb(cluster)], time.monotonic()

            def sample_disk() -> None:
                while not stop.wait(1):
                    disk.append(disk_mb(cluster))

            sampler = pool.submit(sample_disk)
            grow = f"namespace alter bench --shards {args.shards} --separate-keys --wait {timeout}"
            cluster.run(grow, timeout=timeout + 10)
            ended = time.monotonic()
            time.sleep(AFTERMATH_SECONDS + args.settle)
        finally:
            stop.set()
    sampler.result()
    puts = [put for client in clients for put in client.result()]
    errors = [put.error for put in puts if put.error]
    report(puts, began, ended)
    print(f"failed puts        {len(errors)} of {len(puts)}")
    print(f"disk, all nodes    {disk[0]} MB before, {max(disk)} MB at most, {disk[-1]} MB at the end")
    namespaces = json.loads(cluster.run("namespace list -o json"))["namespaces"]
    shards = next(it["shards"] for it in namespaces if it["name"] == "bench")
    if shards != args.shards:
        sys.exit(f"the namespace has {shards} shards, not {args.shards}")
    if errors:
        sys.exit(f"a put failed: {errors[0]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--megabytes", type=int, default=100, help="the size of the values (%(default)s)")
    parser.add_argument("--object-bytes", type=int, default=1_000, help="the size of each (%(default)s)")
    parser.add_argument("--shards", type=int, default=8, help="the new number of shards (%(default)s)")
    parser.add_argument("--rate", type=int, default=300, help="puts a second (%(default)s)")
    parser.add_argument("--settle", type=int, default=30, help="seconds of load afterwards (%(default)s)")
    parser.add_argument("--policy", default="--mode in_sync --transactions", help="flags of the namespace")
    args = parser.parse_args()
    if min(args.megabytes, args.object_bytes, args.shards - 1, args.rate, args.settle) < 1:
        parser.error("all numbers must be positive, and --shards at least 2")
    with local_cluster(args.binary) as cluster:
        measure(cluster, args)


if __name__ == "__main__":
    main()
