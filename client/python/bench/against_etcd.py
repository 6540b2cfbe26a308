"""Compares 16 concurrent puts with those of etcd's clients. `bash .ci/python bench BINARY` runs this file.

The rounds alternate between the clients, and rotate through the three nodes. So each client talks to the
primary or leader in a third of its rounds.
"""

import argparse
import asyncio
import importlib
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

import aetcd
import aetcd.rpc
import clusters

from understudy_client import AsyncClient, Client

# The stubs of etcd3 need protobuf 3, which is slow pure Python on Python 3.11 and later. With the stubs of
# aetcd, all clients use the same protobuf.
sys.modules["etcd3.etcdrpc"] = aetcd.rpc
etcd3 = importlib.import_module("etcd3")
etcd3.etcdrpc = aetcd.rpc

WRITERS = 16
ROUNDS = 6
WARM_UP_SECONDS = 0.3
VALUE = bytes(256)


def key(writer, count):
    return b"%d/%d" % (writer, count % 1000)


def in_threads(put, seconds):
    """Returns the puts per second."""

    def write(writer, end):
        count = 0
        while time.monotonic() < end:
            put(key(writer, count), VALUE)
            count += 1
        return count

    with ThreadPoolExecutor(WRITERS) as threads:
        for length in (WARM_UP_SECONDS, seconds):
            start = time.monotonic()
            rate = sum(threads.map(write, range(WRITERS), [start + length] * WRITERS)) / (
                time.monotonic() - start
            )
    return rate


async def in_tasks(put, seconds):
    """Returns the puts per second."""

    async def write(writer, end):
        count = 0
        while time.monotonic() < end:
            await put(key(writer, count), VALUE)
            count += 1
        return count

    for length in (WARM_UP_SECONDS, seconds):
        start = time.monotonic()
        counts = await asyncio.gather(*(write(writer, start + length) for writer in range(WRITERS)))
    return sum(counts) / (time.monotonic() - start)


def understudy_threads(address, seconds):
    with Client(address, direct_routing=False) as client:
        return in_threads(client.namespace("bench").put, seconds)


def etcd3_threads(address, seconds):
    host, port = address.split(":")
    with etcd3.client(host, int(port), timeout=10) as client:
        return in_threads(client.put, seconds)


async def understudy_tasks(address, seconds):
    async with AsyncClient(address, direct_routing=False) as client:
        return await in_tasks(client.namespace("bench").put, seconds)


async def aetcd_tasks(address, seconds):
    host, port = address.split(":")
    async with aetcd.Client(host, int(port), timeout=10) as client:
        return await in_tasks(client.put, seconds)


def main():
    parser = argparse.ArgumentParser(prog="bash .ci/python bench", description=__doc__)
    parser.add_argument("binary", help="the path of the program understudy")
    parser.add_argument(
        "seconds", nargs="?", type=float, default=3, help="the length of a round (default: 3)"
    )
    arguments = parser.parse_args()
    if not 0.1 <= arguments.seconds <= 20:
        parser.error("seconds must be from 0.1 to 20")
    with (
        tempfile.TemporaryDirectory() as directory,
        clusters.understudy(arguments.binary, directory) as nodes,
        clusters.etcd(directory) as members,
    ):
        subjects = {
            understudy_threads: nodes,
            etcd3_threads: members,
            understudy_tasks: nodes,
            aetcd_tasks: members,
        }
        rates = {subject: [] for subject in subjects}
        for number in range(ROUNDS):
            for subject in reversed(subjects) if number % 2 else subjects:
                rate = subject(subjects[subject][number % 3], arguments.seconds)
                rates[subject].append(asyncio.run(rate) if asyncio.iscoroutine(rate) else rate)
    means = {subject: statistics.mean(rounds) for subject, rounds in rates.items()}
    print(f"Puts of {len(VALUE)} bytes per second, with {WRITERS} writers: the mean, and each round")
    for subject, rounds in rates.items():
        print(f"{subject.__name__:20}{means[subject]:7.0f}   ", *(f"{rate:6.0f}" for rate in rounds))
    print(f"Understudy / etcd with threads: {means[understudy_threads] / means[etcd3_threads]:.2f}")
    print(f"Understudy / etcd with asyncio: {means[understudy_tasks] / means[aetcd_tasks]:.2f}")


if __name__ == "__main__":
    main()
