"""Check 15: a client leaves a broken node behind its only address, and connects through no HTTP proxy."""

import asyncio
import itertools
from collections import defaultdict

from ..cluster import Cluster, reserve_port
from ..driver import Driver, add, put
from ..expect import eventually, expect, expect_equal
from ..grpc_proxy import GrpcProxy
from ..relay import Relay
from ..script import Failure
from ..trial import NAMESPACE, SHORT_ATTEMPT_MS, Trial

CONCURRENT_WRITES = 20
# A client may have separate connections for requests, routes and streams, but not one for each call.
NEW_CONNECTIONS_MAX = 6
PROXY_VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy", "all_proxy")


class Balancer:
    """A TCP balancer that sends new connections to a working node, and leaves open connections alone.

    Each node is another proxy for the same server. The addresses that the nodes advertise are unreachable.
    """

    def __init__(self, trial: Trial, cluster: Cluster) -> None:
        self._trial, self._upstream = trial, cluster.nodes[0].public
        self._reasons = itertools.cycle(("PEER_UNREACHABLE", "NO_LEASE"))
        _, closed_port = trial.resources.enter_context(reserve_port()).getsockname()
        self._addresses: dict[str, str] = defaultdict(lambda: f"127.0.0.1:{closed_port}")

    async def start(self) -> None:
        self._node = await self._new_node()
        self.relay = Relay(self._node.address)
        await self.relay.start()
        self._trial.resources.push_async_callback(self.relay.close)

    async def break_node(self) -> GrpcProxy:
        """Breaks the current node for good, and returns it."""
        broken = await self.leave_node()
        broken.break_node(Failure(next(self._reasons), "UNAVAILABLE", {"applied": "no"}))
        return broken

    async def leave_node(self) -> GrpcProxy:
        """Sends new connections to another node, and returns the previous one."""
        previous, self._node = self._node, await self._new_node()
        self.relay.destination = self._node.address
        return previous

    async def _new_node(self) -> GrpcProxy:
        node = GrpcProxy(self._upstream, self._trial.script, self._addresses)
        await node.start()
        self._trial.resources.push_async_callback(node.close)
        return node


async def behind_balancer(trial: Trial) -> None:
    cluster = await trial.cluster()
    balancer = Balancer(trial, cluster)
    await balancer.start()
    driver = await trial.driver_at([balancer.relay.address])
    key = trial.new_key()

    await driver.apply(add(key))
    broken, accepted = await balancer.break_node(), balancer.relay.accepted
    await asyncio.gather(*(driver.apply(add(key)) for _ in range(CONCURRENT_WRITES)))
    expect(broken.refusals > 0, "no write has reached the broken node")
    expect_equal("the counter", await cluster.store.counter(NAMESPACE, key), 1 + CONCURRENT_WRITES)
    opened = balancer.relay.accepted - accepted
    expect(opened <= NEW_CONNECTIONS_MAX, f"one broken node has caused {opened} new connections")

    for command, fields in (("get", {"key": key.hex()}), ("scan", {"prefix": key.hex()})):
        before = await driver.call(command, **fields)
        broken = await balancer.break_node()
        after = await driver.call(command, **fields)
        expect_equal(f"the response to {command}", {**after, "id": 0}, {**before, "id": 0})
        expect(broken.refusals > 0, f"no {command} has reached the broken node")

    for stream in ("watch", "follow", "mirror"):
        await _stream_continues(trial, cluster, balancer, driver, stream)


async def _stream_continues(
    trial: Trial, cluster: Cluster, balancer: Balancer, driver: Driver, stream: str
) -> None:
    prefix = trial.new_key() + b"/"
    await driver.open(stream, prefix)
    while (await driver.call("next"))["event"] != ("loaded" if stream == "mirror" else "progress"):
        pass
    await cluster.store.put(NAMESPACE, prefix + b"before")
    await driver.expect_change(prefix + b"before")
    broken = await balancer.break_node()
    await cluster.store.put(NAMESPACE, prefix + b"after")
    await driver.expect_change(prefix + b"after")
    expect(broken.refusals > 0, f"the {stream} has not used the broken node")


async def silent_watch(trial: Trial) -> None:
    cluster = await trial.cluster()
    balancer = Balancer(trial, cluster)
    await balancer.start()
    driver = await trial.driver_at([balancer.relay.address], SHORT_ATTEMPT_MS)
    await driver.open("watch", trial.prefix)
    expect_equal("the first event", (await driver.call("next"))["event"], "progress")
    (await balancer.leave_node()).is_silent = True
    key = trial.new_key()
    await cluster.store.put(NAMESPACE, key)
    await driver.expect_change(key)


async def ignores_proxies(trial: Trial) -> None:
    cluster = await trial.cluster()
    connections: list[asyncio.StreamWriter] = []

    def on_connection(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        writer.close()

    listener = await asyncio.start_server(on_connection, "127.0.0.1", 0)
    trial.resources.callback(listener.close)
    variables = dict.fromkeys(PROXY_VARIABLES, f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}")
    # The runner's own environment may exempt loopback addresses.
    variables |= {"no_proxy": "", "no_grpc_proxy": ""}
    variables |= {name.upper(): value for name, value in variables.items()}
    driver = await trial.driver_at([cluster.nodes[0].public], variables=variables)

    async def use_every_connection() -> None:
        key = trial.new_key()
        await driver.apply(put(key, b""))
        # In Python, a cancellable write uses the asyncio client.
        await driver.apply(put(trial.new_key(), b""), cancellable=True)
        await driver.open("follow", key)
        await driver.expect_change(key)
        response = await driver.call("delete_namespace", namespace="absent", if_exists=True)
        expect_equal("the result of a call to the manager", response["result"], "applied")

    calls = asyncio.create_task(use_every_connection())
    trial.resources.callback(calls.cancel)
    await eventually("the calls finish", lambda: calls.done() or bool(connections))
    expect(not connections, "the client has connected to the proxy of the environment")
    await calls


async def names_its_site(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver_at(await trial.proxies(cluster), variables={"SITE": "east"})
    keys = [trial.new_key() for _ in range(10)]
    await asyncio.gather(*(driver.apply(add(key)) for key in keys))
    sites = {attempt.site for key in keys for attempt in trial.script.attempts[key]}
    expect_equal("the sites of the writes", sites, {"east"})
