"""Starts three-node clusters of Understudy, etcd and Redis on loopback, and stops them afterwards."""

import contextlib
import http.client
import os
import socket
import subprocess
import time
from collections.abc import Iterator
from typing import Literal

from redis import Redis, RedisError

from understudy_client.testing import Fixture

START_SECONDS_MAX = 60
# etcd would take variables with its prefix for settings.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("ETCD_")}


def understudy(binary: str, mode: Literal["lazy", "in_sync"], shards: int) -> Fixture:
    """Returns a namespace on the cluster of the library's test fixture."""
    os.environ["UNDERSTUDY_BINARY"] = binary
    return Fixture(mode=mode, shards=shards, transactions=False)


@contextlib.contextmanager
def etcd(directory):
    """Yields the members' client addresses."""
    addresses = _free_addresses(6)
    clients, peers = addresses[:3], addresses[3:]
    members = ",".join(f"m{index}=http://{peer}" for index, peer in enumerate(peers))
    with contextlib.ExitStack() as stack:
        for index, (client, peer) in enumerate(zip(clients, peers, strict=True)):
            command = [
                "etcd",
                f"--name=m{index}",
                f"--data-dir={directory}/etcd{index}",
                f"--initial-cluster={members}",
            ]
            command += [f"--{flag}-urls=http://{client}" for flag in ("listen-client", "advertise-client")]
            command += [f"--{flag}-urls=http://{peer}" for flag in ("listen-peer", "initial-advertise-peer")]
            stack.enter_context(_running(command, stderr=subprocess.DEVNULL))
        deadline = time.monotonic() + START_SECONDS_MAX
        while not all(map(_is_healthy, clients)):
            if time.monotonic() > deadline:
                raise SystemExit(f"etcd was not healthy after {START_SECONDS_MAX} s")
            time.sleep(0.1)
        yield clients


@contextlib.contextmanager
def redis(directory: str) -> Iterator[int]:
    """Yields the port of a primary with two replicas. All three sync each write to their disks."""
    ports = [address.partition(":")[2] for address in _free_addresses(3)]
    with contextlib.ExitStack() as stack:
        for port in ports:
            os.mkdir(data := f"{directory}/redis{port}")
            command = ["redis-server", "--bind", "127.0.0.1", "--port", port, "--dir", data, "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
            if port != ports[0]:
                command += ["--replicaof", "127.0.0.1", ports[0]]
            stack.enter_context(_running(command, stdout=subprocess.DEVNULL))
        deadline = time.monotonic() + START_SECONDS_MAX
        while not _has_two_replicas(int(ports[0])):
            if time.monotonic() > deadline:
                raise SystemExit(f"Redis had no two replicas after {START_SECONDS_MAX} s")
            time.sleep(0.1)
        yield int(ports[0])


def _has_two_replicas(port: int) -> bool:
    try:
        with Redis("127.0.0.1", port, socket_timeout=2) as client:
            info = client.info("replication")
    except RedisError:
        return False
    return all(info.get(f"slave{index}", {}).get("state") == "online" for index in range(2))


@contextlib.contextmanager
def _running(command, **options):
    # `timeout` ends a server even if the benchmark is killed.
    limited = ["timeout", "--foreground", "-k", "5", "900", *command]
    with subprocess.Popen(limited, env=ENVIRONMENT, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


def _free_addresses(count):
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{server.getsockname()[1]}" for server in servers]


def _is_healthy(address):
    try:
        with contextlib.closing(http.client.HTTPConnection(address, timeout=2)) as connection:
            connection.request("GET", "/health")
            return connection.getresponse().status == 200
    except (OSError, http.client.HTTPException):
        return False
