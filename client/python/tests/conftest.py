"""Fixtures: a real cluster, fake nodes, and clients of both APIs behind one blocking interface."""

import asyncio
import contextlib
import inspect
import json
import os
import subprocess

import pytest
from fake_node import FakeNode

from understudy_client import AsyncClient, AsyncLock, AsyncNamespace, AsyncTransaction, Client

for name in [name for name in os.environ if name.startswith("UNDERSTUDY_") and name != "UNDERSTUDY_BINARY"]:
    del os.environ[name]
BINARY = os.environ.pop("UNDERSTUDY_BINARY", None)
os.environ["no_grpc_proxy"] = "127.0.0.1"  # noqa: SIM112
WRAPPED = AsyncClient, AsyncLock, AsyncNamespace, AsyncTransaction


class Cluster:
    def __init__(self, description):
        self.members = [member for member in description["members"] if member["name"].startswith("node")]
        self.nodes = [member["endpoint"].removeprefix("http://") for member in self.members]
        self.manager = description["endpoints"][0]

    def command(self, *arguments):
        environment = {**os.environ, "UNDERSTUDY_ENDPOINTS": self.manager}
        return subprocess.check_output([BINARY, *arguments], env=environment, timeout=60)


@pytest.fixture(scope="session")
def binary():
    assert BINARY, "UNDERSTUDY_BINARY must be the path of the program understudy"
    return BINARY


@contextlib.contextmanager
def running_cluster(binary):
    # The cluster also stops when its input closes, so it cannot outlive the tests.
    command = [binary, "dev", "--control", "--port-base", "0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield Cluster(json.loads(process.stdout.readline()))
        finally:
            process.terminate()


@pytest.fixture(scope="session")
def cluster(binary):
    with running_cluster(binary) as cluster:
        cluster.command("namespace", "create", "shop", "--mode", "in_sync", "--shards", "4")
        yield cluster


@pytest.fixture
def new_cluster(binary):
    """A cluster with evenly spread primaries. In the shared one, a restarted node gets all new primaries."""
    with running_cluster(binary) as cluster:
        yield cluster


@pytest.fixture
def node():
    with contextlib.closing(FakeNode()) as node:
        yield node


@pytest.fixture
def other_node():
    with contextlib.closing(FakeNode()) as node:
        yield node


@pytest.fixture
def proxy(cluster):
    with contextlib.closing(FakeNode(cluster.nodes[0])) as node:
        yield node


class Blocking:
    """Wraps an object of the asyncio API, so that one test covers both APIs."""

    def __init__(self, target, wait):
        self._target, self._wait = target, wait

    def __getattr__(self, name):
        member = getattr(self._target, name)
        if not callable(member):
            return member
        return lambda *arguments, **options: self._wait(member(*arguments, **options))

    def __iter__(self):
        return self

    def __next__(self):
        # The first step has to begin inside the loop, or the loop would not finalize the generator.
        async def step():
            return await anext(self._target)

        try:
            return self._wait(step())
        except StopAsyncIteration:
            raise StopIteration from None


@pytest.fixture
def wait():
    """Returns a function that turns any result of the asyncio API into that of the blocking API."""
    loop = asyncio.new_event_loop()

    def wait(result):
        if inspect.isawaitable(result):
            result = loop.run_until_complete(asyncio.wait_for(result, 60))
        if inspect.isasyncgen(result) or isinstance(result, WRAPPED):
            return Blocking(result, wait)
        return result

    yield wait
    loop.run_until_complete(loop.shutdown_asyncgens())
    loop.close()


@pytest.fixture(params=[Client, AsyncClient])
def connect(request, wait):
    with contextlib.ExitStack() as clients:

        def connect(endpoints, **options):
            client = wait(request.param(endpoints, **{"timeout": 30, "attempt_timeout": 10, **options}))
            clients.callback(client.close)
            return client

        yield connect


@pytest.fixture
def shop(cluster, connect):
    return connect(cluster.nodes).namespace("shop")


@pytest.fixture
def key():
    """Returns a key that no other test uses. Keys with this prefix are in one shard."""
    return f"{{{os.urandom(6).hex()}}}"
