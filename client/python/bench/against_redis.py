"""Compares CPU time and throughput with redis-py's. `bash .ci/python bench-redis BINARY` runs this file.

Each round runs all clients in turn.
"Client libraries beside Redis" in docs/internals/benchmarks.md has the method.
"""

import argparse
import asyncio
import inspect
import itertools
import statistics
import tempfile
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

import clusters
import load
import redis
import redis.asyncio

from understudy_client import AsyncClient, Client

ROUNDS = 5
KEYS = 4
VALUE = bytes(100)
# Each row has an API and a number of calls in flight.
ROWS = (("asyncio", 64), ("threads", 64), ("threads", 1))
OPERATIONS = ("get", "put", "transfer")
SUBJECTS = ("Understudy", "Redis")
TRANSFER = """
if tonumber(redis.call('GET', KEYS[1]) or 0) < 1 then return 0 end
redis.call('DECRBY', KEYS[1], 1)
return redis.call('INCRBY', KEYS[2], 1)
"""
Calls = dict[str, Callable[[bytes], Any]]
"""The call for each operation. `fill` gives an account its money."""


def calls_of_understudy(bench: Any) -> Calls:
    def transfer(key: bytes) -> Any:
        source, target = b"{%s}a" % key, b"{%s}b" % key
        return bench.transaction().if_at_least(source, 1).add(source, -1).add(target, 1).commit()

    return {
        "get": bench.get,
        "put": lambda key: bench.put(key, VALUE),
        "transfer": transfer,
        "fill": lambda key: bench.add(b"{%s}a" % key, 10**9),
    }


def calls_of_redis(client: Any) -> Calls:
    script = client.register_script(TRANSFER)
    return {
        "get": client.get,
        "put": lambda key: client.set(key, VALUE),
        "transfer": lambda key: script([b"{%s}a" % key, b"{%s}b" % key]),
        "fill": lambda key: client.incrby(b"{%s}a" % key, 10**9),
    }


async def compare(nodes: list[str], name: str, redis_port: int, seconds: float) -> None:
    results = defaultdict(list)
    async with (
        AsyncClient(nodes) as async_client,
        redis.asyncio.Redis(host="127.0.0.1", port=redis_port) as async_peer,
    ):
        with Client(nodes) as client, redis.Redis(host="127.0.0.1", port=redis_port) as peer:
            calls = {
                ("asyncio", "Understudy"): calls_of_understudy(async_client.namespace(name)),
                ("asyncio", "Redis"): calls_of_redis(async_peer),
                ("threads", "Understudy"): calls_of_understudy(client.namespace(name)),
                ("threads", "Redis"): calls_of_redis(peer),
            }
            # This creates the keys, and lets each client learn the routes.
            for each, operation in itertools.product(calls.values(), ("put", "fill")):
                for caller, number in itertools.product(range(64), range(KEYS)):
                    if inspect.isawaitable(result := each[operation](load.key(caller, number))):
                        await result
            for number, (api, callers), operation in itertools.product(range(ROUNDS), ROWS, OPERATIONS):
                for subject in sorted(SUBJECTS, reverse=number % 2 == 1):
                    run = load.in_tasks if api == "asyncio" else partial(asyncio.to_thread, load.in_threads)
                    measured = await run(calls[api, subject][operation], seconds, KEYS, callers)
                    results[api, callers, operation, subject].append(measured)
    report(results)


def report(results: dict[tuple[str, int, str, str], list[load.Measured]]) -> None:
    print(f"Medians of {ROUNDS} rounds. Each cell has Understudy, Redis, and the ratio.")
    print(f"{'':20}{'client CPU per call, in µs':>28}{'calls per second':>28}")
    for (api, callers), operation in itertools.product(ROWS, OPERATIONS):
        line = f"{api:8}{callers:2} {operation:9}"
        for field in ("cpu_us", "per_second"):
            ours, theirs = (
                statistics.median(getattr(it, field) for it in results[api, callers, operation, subject])
                for subject in SUBJECTS
            )
            line += f"{ours:12.0f}{theirs:8.0f}{ours / theirs:8.2f}"
        print(line)


def main() -> None:
    parser = argparse.ArgumentParser(prog="bash .ci/python bench-redis", description=__doc__)
    parser.add_argument("binary", help="the path of the program understudy")
    parser.add_argument(
        "seconds", nargs="?", type=float, default=0.4, help="the length of one measurement (default: 0.4)"
    )
    arguments = parser.parse_args()
    if not 0.1 <= arguments.seconds <= 10:
        parser.error("seconds must be from 0.1 to 10")
    with (
        tempfile.TemporaryDirectory() as directory,
        clusters.understudy(arguments.binary, "lazy", 12) as fixture,
        clusters.redis(directory) as redis_port,
    ):
        asyncio.run(compare(fixture.endpoints, fixture.name, redis_port, arguments.seconds))


if __name__ == "__main__":
    main()
