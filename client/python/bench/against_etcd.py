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

import aetcd
import aetcd.rpc
import clusters
import load
from load import CALLERS, VALUE

from understudy_client import AsyncClient, Client

# The stubs of etcd3 need protobuf 3, which is slow pure Python on Python 3.11 and later. With the stubs of
# aetcd, all clients use the same protobuf.
sys.modules["etcd3.etcdrpc"] = aetcd.rpc
etcd3 = importlib.import_module("etcd3")
etcd3.etcdrpc = aetcd.rpc

ROUNDS = 6
KEYS = 1000


def in_threads(put, seconds):
    return load.in_threads(lambda key: put(key, VALUE), seconds, KEYS).per_second


async def in_tasks(put, seconds):
    return (await load.in_tasks(lambda key: put(key, VALUE), seconds, KEYS)).per_second


def understudy_threads(server, seconds):
    address, name = server
    with Client(address, direct_routing=False) as client:
        return in_threads(client.namespace(name).put, seconds)


def etcd3_threads(address, seconds):
    host, port = address.split(":")
    with etcd3.client(host, int(port), timeout=10) as client:
        return in_threads(client.put, seconds)


async def understudy_tasks(server, seconds):
    address, name = server
    async with AsyncClient(address, direct_routing=False) as client:
        return await in_tasks(client.namespace(name).put, seconds)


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
        clusters.understudy(arguments.binary, "in_sync", 1) as fixture,
        clusters.etcd(directory) as members,
    ):
        nodes = [(address, fixture.name) for address in fixture.endpoints]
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
    print(f"Puts of {len(VALUE)} bytes per second, with {CALLERS} writers: the mean, and each round")
    for subject, rounds in rates.items():
        print(f"{subject.__name__:20}{means[subject]:7.0f}   ", *(f"{rate:6.0f}" for rate in rounds))
    print(f"Understudy / etcd with threads: {means[understudy_threads] / means[etcd3_threads]:.2f}")
    print(f"Understudy / etcd with asyncio: {means[understudy_tasks] / means[aetcd_tasks]:.2f}")


if __name__ == "__main__":
    main()
