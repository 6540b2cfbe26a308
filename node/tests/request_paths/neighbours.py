"""The badly behaved clients. Their requests may be refused or delayed, but have to reach the nodes."""

import asyncio
import json
import socket
from collections import Counter
from collections.abc import AsyncIterator, Coroutine, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from urllib.parse import quote

from client import DEADLINE_S, ERRORS, Address, Client, Response, require
from cluster import FORWARDER, PRIMARY, SECONDARIES, Cluster
from links import BYTES_PER_S, Link
from rows import TAGS, encode

# Nodes identify a client by its address. Behind a proxy, all clients have the proxy's address.
SOURCE = "127.0.0.2"
# The neighbours use the same shard as the rows.
LARGE_KEYS = [f"{TAGS[0]}large{i}" for i in range(4)]
GET = f"GET /v1/shop/objects/{quote(LARGE_KEYS[0])}"
SCAN = f"GET /v1/shop/objects?prefix={quote(TAGS[0])}large"
# A node gives at most this many forwarded streams a connection of their own.
UNSHARED_STREAMS = 128
# The stalled neighbour writes through a node at which it holds no memory.
WRITER = SECONDARIES[0]
# Keeps refused requests from becoming a busy loop.
PAUSE_S = 0.2
# At this rate, a node does not take a download for stalled.
SLOW_BYTES_PER_S = 250_000
SLOW_DOWNLOADS = 64


@dataclass
class Scene:
    cluster: Cluster
    # The address at which clients reach each node, which may be that of a proxy.
    entrances: dict[str, Address]
    links: list[Link]
    # The number of the neighbour's responses, by node, kind of request, and status or error.
    responses: Counter[tuple[str, str, str]] = field(default_factory=Counter)

    def neighbour(self, node: str) -> Client:
        return Client(self.entrances[node], SOURCE)

    async def store(self, size: int) -> None:
        for key in LARGE_KEYS:
            await self.neighbour(PRIMARY).call(f"PUT /v1/shop/objects/{quote(key)}", {"value": "x" * size})

    async def repeat(
        self, node: str, kind: str, target: str, body: bytes = b"", is_slow: bool = False
    ) -> None:
        while True:
            try:
                async with self.neighbour(node).open(target, body, narrow=is_slow) as response:
                    self.responses[node, kind, str(response.status)] += 1
                    while piece := await response.read():
                        await asyncio.sleep(len(piece) / SLOW_BYTES_PER_S if is_slow else 0)
            except ERRORS as error:
                self.responses[node, kind, type(error).__name__] += 1
            await asyncio.sleep(PAUSE_S)

    def require_served(self, node: str, *kinds: str) -> None:
        is_served = any(self.responses[node, kind, "200"] for kind in kinds)
        require(is_served, f"no {' or '.join(kinds)} of the neighbour succeeded at {node}")
        invalid = [it for it in self.responses if it[2] in ("400", "404")]
        require(not invalid, f"the neighbour's requests are invalid: {invalid}")


@asynccontextmanager
async def running(work: Iterable[Coroutine[None, None, None]]) -> AsyncIterator[None]:
    tasks = [asyncio.create_task(it) for it in work]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


def has_unread_data(response: Response) -> bool:
    """Data stays in the kernel only after the reader's own buffer has filled."""
    with suppress(OSError):
        return response.status == 200 and bool(response.socket.recv(1, socket.MSG_PEEK))
    return False


def value_of(size: int) -> bytes:
    return json.dumps({"value": "x" * size}).encode()


@asynccontextmanager
async def unread(scene: Scene, kind: str, requests: list[tuple[str, str]]) -> AsyncIterator[None]:
    """Sends each request to its node, and reads only the head of the response."""
    held: list[tuple[str, Response]] = []

    async def hold(node: str, target: str) -> None:
        with suppress(*ERRORS):
            async with scene.neighbour(node).open(target, narrow=True) as response:
                scene.responses[node, kind, str(response.status)] += 1
                held.append((node, response))
                await asyncio.Future()

    async with running(hold(*it) for it in requests):
        # A node may delay some of the responses.
        for _ in range(20):
            await asyncio.sleep(0.1 if len(held) < len(requests) else 0)
        yield
        scene.responses.update((node, kind, "unread") for node, it in held if has_unread_data(it))


@asynccontextmanager
async def busy_watches(scene: Scene) -> AsyncIterator[None]:
    key = quote(f"{TAGS[0]}busy")
    nodes = [PRIMARY] * 16 + [FORWARDER] * 2 * UNSHARED_STREAMS
    async with unread(scene, "watch", [(node, f"GET /v1/shop/watch?prefix={key}") for node in nodes]):
        # The values differ, so that each write is a change. Nodes do not stream large changes.
        target = f"PUT /v1/shop/objects/{key}"
        async with running(scene.repeat(WRITER, "put", target, value_of(8000 + i)) for i in range(6)):
            yield
    scene.require_served(WRITER, "put")
    require(scene.responses[FORWARDER, "watch", "200"] > UNSHARED_STREAMS, "too few watches were forwarded")


@asynccontextmanager
async def stall_watches(scene: Scene) -> AsyncIterator[None]:
    async with busy_watches(scene):
        yield
    require(scene.responses[FORWARDER, "watch", "unread"] > UNSHARED_STREAMS, "too few watches have stalled")


@asynccontextmanager
async def stall(scene: Scene) -> AsyncIterator[None]:
    """Adds stalled and slow downloads, for whose memory the neighbour's watches may have to wait."""

    async def download_slowly(node: str, number: int) -> None:
        # Downloads that began together would also free their memory together.
        await asyncio.sleep(number / SLOW_DOWNLOADS * 1_000_000 / SLOW_BYTES_PER_S)
        await scene.repeat(node, "slow download", GET, is_slow=True)

    await scene.store(1_000_000)
    nodes = PRIMARY, FORWARDER
    async with (
        running(download_slowly(node, number) for node in nodes for number in range(SLOW_DOWNLOADS)),
        busy_watches(scene),
        unread(scene, "download", [(node, target) for node in nodes for target in [GET] * 12 + [SCAN] * 4]),
    ):
        yield
    for node in nodes:
        scene.require_served(node, "slow download")
        require(scene.responses[node, "download", "unread"], f"no download has stalled at {node}")


@asynccontextmanager
async def flood(scene: Scene) -> AsyncIterator[None]:
    """Keeps hundreds of large requests in flight at two nodes, and reads each response at once."""
    await scene.store(1_000_000)
    etcd_key = {"key": encode("large")}
    await scene.neighbour(PRIMARY).call("POST /v3/kv/put", {**etcd_key, "value": encode("x" * 1_000_000)})
    gets = json.dumps({"ops": [{"op": "get", "key": key} for key in LARGE_KEYS[:2]]}).encode()
    other_shard = f"{TAGS[1]}large"
    value = {"value": "x" * 1_000_000}
    await scene.neighbour(PRIMARY).call(f"PUT /v1/shop/objects/{quote(other_shard)}", value)
    keys = json.dumps({"keys": [*LARGE_KEYS[:2], other_shard]}).encode()
    upload = f"PUT /v1/shop/objects/{quote(TAGS[0])}upload"
    requests = [
        *[("read", "POST /v1/shop/read", keys)] * 150,
        *[("get", GET, b"")] * 300,
        *[("scan", SCAN, b"")] * 30,
        *[("upload", upload, value_of(1_000_000))] * 30,
        *[("transaction", "POST /v1/shop/transactions", gets)] * 30,
        *[("etcd range", "POST /v3/kv/range", json.dumps(etcd_key).encode())] * 30,
        # A proxy must not take the refusal of this body for a failure of the node.
        ("oversized upload", upload, value_of(6_000_000)),
    ]
    async with running(scene.repeat(node, *it) for it in requests for node in (PRIMARY, FORWARDER)):
        yield
    # The kinds share the neighbour's part of the memory, so a node may refuse every request of one kind.
    for node in PRIMARY, FORWARDER:
        scene.require_served(node, "get", "read", "scan")


@asynccontextmanager
async def fill_link(scene: Scene) -> AsyncIterator[None]:
    """Slows all links between nodes, and forwards more reads than a link carries within a deadline."""
    size = 60_000
    await scene.store(size)
    for link in scene.links:
        link.is_slow = True
    readers = 3 * DEADLINE_S * BYTES_PER_S // 2 // size
    async with running(scene.repeat(FORWARDER, "get", GET) for _ in range(readers)):
        yield
    carried = max(link.delayed_bytes for link in scene.links)
    require(carried > 3 * BYTES_PER_S, f"the busiest link delayed only {carried} bytes")
