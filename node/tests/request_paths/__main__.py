"""Tests each kind of call under each condition, direct and forwarded, on real processes.

Each column gets a new cluster, on which all its rows run at once. docs/internals/testing.md describes the
table. Exit status: 0 all cells passed, 1 a cell failed, 2 wrong usage.
"""

import argparse
import asyncio
import os
import resource
import shutil
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import proxies
from client import ERRORS, Client, require
from cluster import FORWARDER, INTERNAL, LINK, NODES, PRIMARY, PROXY, PUBLIC, SECONDARIES, Cluster, address
from columns import COLUMNS, Column
from links import Link
from neighbours import Scene
from rows import LEASE_TTL_S, ROWS, Probe

# A lease that is not renewed expires within this time.
CONDITION_S = LEASE_TTL_S + 2
MEMORY_FACTOR = 1.25
ROUTES = ["direct", "forwarded"]

# The failures of one column, by row and route. The checks of the whole column have no route.
Failures = dict[tuple[str, str], str]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="request_paths", description=__doc__)
    parser.add_argument("binary", type=Path, help="the program `understudy`")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), help="default: all")
    parser.add_argument("--columns", nargs="+", choices=COLUMNS, default=list(COLUMNS), help="default: all")
    parser.add_argument("--proxies", nargs="+", choices=["none", *proxies.PROXIES], default=["none"])
    parser.add_argument("--keep", action="store_true", help="keep the logs, even if all cells pass")
    arguments = parser.parse_args()
    if not os.access(arguments.binary, os.X_OK):
        parser.error(f"{arguments.binary} is not a program")
    return arguments


async def run_column(cluster: Cluster, column: Column, rows: list[str], proxy: str) -> Failures:
    failures: Failures = {}
    entrances = {node: address(node, PUBLIC if proxy == "none" else PROXY) for node in NODES}
    scene = Scene(cluster, entrances, links=[])
    with ExitStack() as stack:
        stack.callback(cluster.close)
        try:
            for node in NODES if column.has_slow_links else []:
                for port in PUBLIC, INTERNAL:
                    scene.links.append(link := Link(address(node, port)))
                    stack.callback((await link.listen(address(node, LINK + port))).close)
            flags = [f"--memory-bytes={column.memory_mib << 20}", f"--shard-threads={column.threads}"]
            await cluster.start(column.lease_ms, flags, column.has_slow_links)
            if proxy != "none":
                await proxies.start(cluster, proxy)
            await run_rows(scene, column, rows, failures)
        except ERRORS as error:
            failures["condition", ""] = str(error)
    memory = f"peak MiB with a limit of {column.memory_mib}: {cluster.peak_mib}"
    print(f"  {memory}")
    if scene.responses:
        print("  neighbour:", ", ".join(f"{' '.join(it)}: {n}" for it, n in sorted(scene.responses.items())))
    if max(cluster.peak_mib.values()) > MEMORY_FACTOR * column.memory_mib:
        failures["memory", ""] = memory
    return failures


async def run_rows(scene: Scene, column: Column, rows: list[str], failures: Failures) -> None:
    async def run(row: str, node: str, probe: Probe) -> None:
        try:
            await ROWS[row](probe)
        except (*ERRORS, LookupError, ValueError) as error:
            phase = "" if probe.is_ready.is_set() else ", before the condition"
            failures[row, ROUTES[node == FORWARDER]] = f"at {node}{phase}: {type(error).__name__}: {error}"
        probe.is_ready.set()

    before = await scene.cluster.primaries()
    require({node for node, _ in before} == {PRIMARY}, f"the primaries begin at {before}")
    probes = {
        (row, node): Probe(f"{row}-{node}", Client(scene.entrances[node]))
        for row in rows
        for node in [*column.direct_nodes, FORWARDER]
    }
    tasks = [asyncio.create_task(run(row, node, probe)) for (row, node), probe in probes.items()]
    for probe in probes.values():
        await probe.is_ready.wait()
    async with column.condition(scene):
        for probe in probes.values():
            probe.put_bytes = column.put_bytes
        await asyncio.sleep(CONDITION_S)
        for probe in probes.values():
            probe.is_ending = True
        await asyncio.gather(*tasks)
    require(not scene.cluster.exited(), f"{scene.cluster.exited()} exited")
    after = await scene.cluster.primaries()
    is_as_planned = all(node in SECONDARIES for node, _ in after) if column.fails_over else after == before
    require(is_as_planned, f"the primaries and their epochs were {before}, and are {after}")


def print_table(proxy: str, rows: list[str], results: dict[str, Failures]) -> None:
    def cell(failures: Failures, row: str) -> str:
        # A row that passed shows nothing if its condition did not take effect.
        passed = "?" if row in ROWS and ("condition", "") in failures else "ok"
        routes = ROUTES if row in ROWS else [""]
        return "/".join("FAIL" if (row, route) in failures else passed for route in routes)

    print(f"\nproxy: {proxy}; each cell is {'/'.join(ROUTES)}")
    print(" " * 12 + "".join(f"{name:11}" for name in results).rstrip())
    for row in [*rows, "memory", "condition"]:
        print(f"{row:12}" + "".join(f"{cell(it, row):11}" for it in results.values()).rstrip())
    print(flush=True)


def main() -> int:
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for name in [name for name in os.environ if name.startswith("UNDERSTUDY_")]:
        del os.environ[name]
    logs, has_failed = Path(tempfile.mkdtemp(prefix="request-paths-")), False
    for proxy in arguments.proxies:
        results = {}
        for name in arguments.columns:
            print(f"{name}, proxy: {proxy}", flush=True)
            directory = Path(tempfile.mkdtemp(prefix=f"{proxy}-{name}-", dir=logs))
            cluster = Cluster(arguments.binary.resolve(), directory)
            results[name] = asyncio.run(run_column(cluster, COLUMNS[name], arguments.rows, proxy))
            for data in directory.glob("*.data"):
                shutil.rmtree(data)
            for cell, reason in sorted(results[name].items()):
                print(f"  FAIL {' '.join(cell).strip()}: {reason}")
            if results[name]:
                has_failed = True
                print(
                    f"  repeat: python3 {sys.argv[0]} {arguments.binary} --columns {name} --proxies {proxy}"
                )
        print_table(proxy, arguments.rows, results)
    if has_failed or arguments.keep:
        print(f"The logs are in {logs}")
    else:
        shutil.rmtree(logs)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
