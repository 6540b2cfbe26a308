"""Starts a cluster and two web processes, and stops them at Ctrl-C. run.sh calls this program."""

import argparse
import multiprocessing
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from understudy_client import Client

from cluster import Cluster, running_cluster
from store import INITIAL_STOCK, NAMESPACES, Limits, Store
from web import WebServer


def serve(server: WebServer, other: WebServer, endpoints: list[str], limits: Limits) -> None:
    # The parent process handles Ctrl-C, and then terminates this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    server.store, server.other_url = Store(Client(endpoints), limits), other.url
    server.serve_forever()


@contextmanager
def running_shop(binary: str, port: int, limits: Limits) -> Iterator[tuple[Cluster, list[str]]]:
    """Yields the cluster and the URLs of the web processes. The port 0 selects free ports."""
    with ExitStack() as stack:
        first = stack.enter_context(WebServer(port))
        second = stack.enter_context(WebServer(port + 1 if port else 0))
        cluster = stack.enter_context(running_cluster(binary))
        for name, flags in NAMESPACES.items():
            cluster.command(f"namespace create {name} {flags}")
        for item, quantity in INITIAL_STOCK.items():
            cluster.command(f"add stock {quantity} --component {item} --namespace orders")
        for servers in (first, second), (second, first):
            arguments = (*servers, cluster.endpoints, limits)
            process = multiprocessing.get_context("fork").Process(target=serve, args=arguments)
            process.start()
            stack.callback(process.join)
            stack.callback(process.terminate)
        yield cluster, [first.url, second.url]


def number_between(low: int, high: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if not low <= int(text) <= high:
            raise argparse.ArgumentTypeError(f"must be from {low} to {high}")
        return int(text)

    return number


def main() -> None:
    parser = argparse.ArgumentParser(prog="run.sh", description="Runs the example shop on loopback.")
    parser.add_argument("binary", help="the path of the program understudy")
    parser.add_argument(
        "--port", type=number_between(0, 65534), default=8001, help="the first of two ports; 0: free ports"
    )
    parser.add_argument("--session-seconds", type=number_between(1, 86400), default=Limits.session_seconds)
    options = parser.parse_args()
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.default_int_handler)
    limits = Limits(session_seconds=options.session_seconds)
    try:
        with suppress(KeyboardInterrupt), running_shop(options.binary, options.port, limits) as (cluster, urls):
            for node in cluster.nodes:
                print(f"{node['name']} is process {node['pid']} at {node['endpoint']}")
            print(f"The shop is at {urls[0]} and {urls[1]}. Ctrl-C stops it, and deletes its data.", flush=True)
            with cluster.log.open() as log:
                while True:
                    print(log.read(), end="", flush=True)
                    time.sleep(0.5)
    except (OSError, subprocess.SubprocessError) as error:
        sys.exit(f"the shop cannot start: {error}")


if __name__ == "__main__":
    main()
