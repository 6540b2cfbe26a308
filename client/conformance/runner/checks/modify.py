"""Check 16: `modify` has the same effect on the stored object in every library."""

import asyncio
from typing import Any

from ..driver import Driver, put, set_component
from ..expect import expect, expect_equal
from ..script import DROP_RESPONSE
from ..store import Components, components_in
from ..trial import NAMESPACE, Trial

TTL_MS = 3_600_000
CONTESTED = b"contested"
WRITERS = 2
APPENDS_PER_WRITER = 5


async def same_everywhere(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver, key = await trial.driver(cluster), trial.new_key()

    async def stored() -> tuple[Components, int] | None:
        found = await cluster.store.get(NAMESPACE, key)
        return None if found is None else (components_in(found), found.expires_at_ms)

    await _modify(driver, key, "keep")
    expect_equal("an absent object after keep", await stored(), None)
    await _modify(driver, key, "append", value=b"new".hex())
    expect_equal("a new object", await stored(), ({b"": b"new"}, 0))

    await driver.apply(put(key, b"a", TTL_MS), set_component(key, b"name", b"x"))
    _, expires_at_ms = await stored() or ({}, 0)
    await _modify(driver, key, "append", value=b"b".hex())
    expect_equal("a modified value", await stored(), ({b"": b"ab", b"name": b"x"}, expires_at_ms))
    trial.script.plan(key, DROP_RESPONSE)
    await _modify(driver, key, "append", value=b"y".hex(), name=b"name".hex())
    expect_equal("a modified component", await stored(), ({b"": b"ab", b"name": b"xy"}, expires_at_ms))

    writes = len(trial.script.attempts[key])
    await _modify(driver, key, "keep", ttl_ms=2 * TTL_MS)
    expect_equal("the number of writes after keep", len(trial.script.attempts[key]), writes)

    await _modify(driver, key, "append", value=b"c".hex(), ttl_ms=2 * TTL_MS)
    components, renewed_ms = await stored() or ({}, 0)
    expect_equal("the components after a new time to live", components, {b"": b"abc", b"name": b"xy"})
    expect(renewed_ms > expires_at_ms + TTL_MS // 2, "the new time to live was not set")

    await _modify(driver, key, "delete", name=b"name".hex())
    expect_equal("the object after delete", await stored(), None)

    await _modify(driver, key, "double", ttl_ms=TTL_MS)
    _, expires_at_ms = await stored() or ({}, 0)
    await _modify(driver, key, "double")
    expect_equal("a doubled counter", await stored(), ({b"": 2}, expires_at_ms))
    await _modify(driver, key, "append", value=b"x".hex(), name=b"name".hex())
    for action, name in (("append", b""), ("double", b"name")):
        refused = await driver.call("modify", key=key.hex(), action=action, value="", name=name.hex())
        expect_equal(f"{action} for the other kind of value", refused["result"], "not_applied")
    expect_equal("the object after the refusals", await stored(), ({b"": 2, b"name": b"x"}, expires_at_ms))

    async def append() -> None:
        for _ in range(APPENDS_PER_WRITER):
            await _modify(driver, CONTESTED, "append", value=trial.prefix.hex())

    await trial.wait_for_others()
    await asyncio.gather(*(append() for _ in range(WRITERS)))
    await trial.wait_for_others()
    value = (await cluster.store.scan(NAMESPACE, CONTESTED))[CONTESTED][b""]
    assert isinstance(value, bytes)
    expect_equal("the appends under contention", value.count(trial.prefix), WRITERS * APPENDS_PER_WRITER)


async def _modify(driver: Driver, key: bytes, action: str, **fields: Any) -> None:
    response = await driver.call("modify", key=key.hex(), action=action, **fields)
    expected = "kept" if action == "keep" else "applied"
    expect_equal(f"the result of {action} ({response.get('reason')})", response["result"], expected)
