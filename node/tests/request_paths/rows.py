"""The rows of the table: the calls of a well-behaved client, and the checks of their results.

Each row repeats its call in rounds. The first round ends before the condition begins, and the last one
starts after the condition has lasted for its full time.
"""

import asyncio
import base64
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from client import DEADLINE_S, ETCD_DEADLINE_S, Client, deadline, require

# These tags put a key into shard 0 and shard 1 of two.
TAGS = ["{a}", "{c}"]
PAUSE_S = 0.25
CONCURRENT_PUTS = 8
# A renewal may take as long as its deadline, so a shorter lease could expire on a correct server.
LEASE_TTL_S = ETCD_DEADLINE_S + 1


@dataclass
class Probe:
    """One row's client at one node. Its name is unique, and is part of all its keys."""

    name: str
    client: Client
    put_bytes: int = 0
    is_ready: asyncio.Event = field(default_factory=asyncio.Event)
    is_ending: bool = False

    async def rounds(self) -> AsyncIterator[int]:
        number, is_last = 0, False
        while not is_last:
            number, is_last = number + 1, self.is_ending
            yield number
            self.is_ready.set()
            await asyncio.sleep(PAUSE_S)

    async def put(self, key: str, value: str) -> Any:
        written = await self.client.call(f"PUT /v1/shop/objects/{quote(key)}", {"value": value})
        expect(written["outcome"], "applied")
        return written

    async def get(self, key: str) -> Any:
        return (await self.client.call(f"GET /v1/shop/objects/{quote(key)}"))["value"]

    async def fill(self) -> dict[str, str]:
        """Writes two objects to each shard, under the prefix `name`, and returns them in key order."""
        objects = {f"{self.name}/{tag}{i}": f"{tag}{i}" for tag in TAGS for i in range(2)}
        for key, value in objects.items():
            await self.put(key, value)
        return objects

    async def etcd_put(self, value: str, lease: str = "0") -> Any:
        body = {"key": encode(self.name), "value": encode(value), "lease": lease, "prev_kv": True}
        return await self.client.call("POST /v3/kv/put", body)

    async def expect_etcd_value(self, value: str) -> None:
        body = {"key": encode(self.name), "range_end": encode(self.name + "~")}
        found = await self.client.call("POST /v3/kv/range", body)
        expect([it["value"] for it in found.get("kvs", [])], [encode(value)])


def expect(actual: object, expected: object) -> None:
    require(actual == expected, f"got {actual!r:.200}, expected {expected!r:.200}")


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


async def put(probe: Probe) -> None:
    keys = [f"{probe.name}/{TAGS[0]}{i}" for i in range(CONCURRENT_PUTS)]
    async for number in probe.rounds():
        value = str(number).ljust(probe.put_bytes, "x")
        await asyncio.gather(*(probe.put(key, value) for key in keys))
    for key in keys:
        expect(await probe.get(key), value)


async def transfer(probe: Probe) -> None:
    payer, payee = (f"{probe.name}/{tag}" for tag in TAGS)
    ops = [{"op": "add", "key": payer, "delta": -1}, {"op": "add", "key": payee, "delta": 1}]
    async for number in probe.rounds():
        # A write that reads takes another path.
        reads = [{"op": "get", "key": payer}] * (number % 2)
        written = await probe.client.call("POST /v1/shop/transactions", {"ops": ops + reads})
        expect(written["results"][:2], [{"counter": -number}, {"counter": number}])
    for shard, balance in enumerate([-number, number]):
        page = await probe.client.call(f"GET /v1/shop/objects?prefix={probe.name}/&shard={shard}")
        expect([it["value"] for it in page["objects"]], [{"counter": balance}])


async def get(probe: Probe) -> None:
    key, value = (await probe.fill()).popitem()
    async for _ in probe.rounds():
        expect(await probe.get(key), value)


async def read(probe: Probe) -> None:
    objects = await probe.fill()
    async for _ in probe.rounds():
        found = await probe.client.call("POST /v1/shop/read", {"keys": list(objects)})
        expect({it["key"]: it.get("value") for it in found["objects"]}, objects)


async def scan(probe: Probe) -> None:
    objects = await probe.fill()
    async for _ in probe.rounds():
        page = await probe.client.call(f"GET /v1/shop/objects?prefix={probe.name}/")
        expect([(it["key"], it["value"]) for it in page["objects"]], list(objects.items()))


async def count(probe: Probe) -> None:
    objects = await probe.fill()
    async for _ in probe.rounds():
        # A count that takes more than half of its deadline continues on another page.
        total, query = 0, f"prefix={probe.name}/"
        async with deadline(DEADLINE_S, "the count"):
            while (page := await probe.client.call(f"GET /v1/shop/count?{query}"))["page_token"]:
                total += page["count"]
                query = f"prefix={probe.name}/&page_token={quote(page['page_token'])}"
        expect(total + page["count"], len(objects))


async def watch(probe: Probe) -> None:
    """Each round opens one more watch, and its change has to reach all watches."""
    key, watches = f"{TAGS[0]}{probe.name}", []
    position = (await probe.put(key, "first"))["pair"]
    async with AsyncExitStack() as stack:
        async for number in probe.rounds():
            # With a position, a slow start cannot replace the change by a gap.
            query = f"prefix={quote(key)}&after=0={position['epoch']}.{position['version']}"
            async with deadline(DEADLINE_S, "opening a watch"):
                watches.append(
                    await stack.enter_async_context(probe.client.open(f"GET /v1/shop/watch?{query}"))
                )
                expect(watches[-1].status, 200)
            position = (await probe.put(key, f"change {number}."))["pair"]
            async with deadline(DEADLINE_S, f"delivering a change to {number} watches"):
                for response in watches:
                    events = b""
                    while f"change {number}.".encode() not in events:
                        events += (piece := await response.read())
                        require(piece, f"a watch ended with {events[-300:]!r}")
                        require(b'"event":"gap"' not in events, f"a watch has a gap: {events[:300]!r}")


async def etcd_put(probe: Probe) -> None:
    async for number in probe.rounds():
        # The version counts the puts, so it shows a put that was lost or ran twice.
        expect(int((await probe.etcd_put(str(number))).get("prev_kv", {}).get("version", 0)), number - 1)
    await probe.expect_etcd_value(str(number))


async def etcd_range(probe: Probe) -> None:
    await probe.etcd_put("stored")
    async for _ in probe.rounds():
        await probe.expect_etcd_value("stored")


async def etcd_lease(probe: Probe) -> None:
    lease = (await probe.client.call("POST /v3/lease/grant", {"TTL": LEASE_TTL_S}))["ID"]
    await probe.etcd_put("held", lease)
    async for _ in probe.rounds():
        renewed = await probe.client.call("POST /v3/lease/keepalive", {"ID": lease})
        require(renewed.get("result", {}).get("TTL") == str(LEASE_TTL_S), f"the renewal got {renewed}")
    await probe.expect_etcd_value("held")


ROWS: dict[str, Callable[[Probe], Awaitable[None]]] = {
    row.__name__: row
    for row in [put, transfer, get, read, scan, count, watch, etcd_put, etcd_range, etcd_lease]
}
