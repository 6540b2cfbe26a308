"""Checks 5 to 7: the request ids of clients that have sessions."""

import asyncio
import uuid

from ..cluster import Cluster
from ..driver import add
from ..expect import eventually, expect, expect_equal
from ..script import DROP_RESPONSE, Step
from ..trial import NAMESPACE, Trial
from .lost_responses import END_CALL

HOUR_MS = 3_600_000
CONCURRENT_WRITES = 200
CHILDREN = 4


async def answered_upto(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver(cluster)
    attempts = trial.script.attempts

    async def expect_open(key: bytes) -> None:
        others = [trial.new_key() for _ in range(20)]
        await asyncio.gather(*(driver.apply(add(other)) for other in others[:10]))
        for other in others[10:]:
            await driver.apply(add(other))
        client_id, sequence = attempts[key][-1].id
        for attempt in (attempt for other in others for attempt in attempts[other]):
            is_passed = attempt.client_id == client_id and attempt.answered_upto >= sequence
            expect(
                not is_passed, f"answered_upto is {attempt.answered_upto} while request {sequence} is open"
            )

    async def expect_all_answered() -> None:
        key = trial.new_key()
        await driver.apply(add(key))
        expect_equal("answered_upto", attempts[key][-1].answered_upto, attempts[key][-1].sequence - 1)

    await expect_all_answered()
    delayed, release = trial.new_key(), asyncio.Event()
    trial.script.plan(delayed, Step(delay_response=release))
    call = driver.write(add(delayed))
    await eventually("the write is sent", lambda: bool(attempts[delayed]))
    await expect_open(delayed)
    release.set()
    await call
    await expect_all_answered()

    unknown = trial.new_key()
    trial.script.plan(unknown, DROP_RESPONSE, END_CALL)
    call = driver.write(add(unknown))
    expect_equal("the result of a write without a response", (await call)["result"], "unknown")
    await expect_open(unknown)
    expect_equal("the result of its retry", (await driver.call("retry", of=call.id))["result"], "applied")
    await expect_all_answered()


async def closed(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver(cluster)
    results: dict[bytes, str] = {}

    async def write() -> bytes:
        """Returns the client id of the write's last attempt."""
        key = trial.new_key()
        results[key] = (await driver.write(add(key)))["result"]
        return trial.script.attempts[key][-1].client_id

    async def is_replaced() -> bool:
        return await write() != client_id

    client_id = await write()
    await cluster.command("session", "close", str(uuid.UUID(bytes=client_id)))
    # The node learns of the closed session with a delay.
    await eventually("the client has a new session", is_replaced)
    await write()
    failures = [result for result in results.values() if result != "applied"]
    expect(len(failures) <= 1, f"more than one write has failed: {failures}")
    for key, result in results.items():
        effects = await cluster.store.counter(NAMESPACE, key)
        expect_equal(f"the effects of a write with the result {result}", effects, int(result == "applied"))


async def wrong_clocks(trial: Trial) -> None:
    cluster = await trial.cluster()
    for hours in (2, -30):
        trial.script.clock_ahead_ms = hours * HOUR_MS
        driver = await trial.driver(cluster)
        key = trial.new_key()
        for _ in range(3):
            await driver.apply(add(key))
        expect(trial.script.attempts[key][0].is_refused, f"the cluster accepted a clock at {hours:+} h")
        expect_equal(f"the sum with a clock at {hours:+} h", await cluster.store.counter(NAMESPACE, key), 3)


async def threads(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver(cluster)
    keys = [trial.new_key() for _ in range(CONCURRENT_WRITES)]
    await asyncio.gather(*(driver.apply(add(key)) for key in keys))
    await _expect_distinct_ids(trial, cluster, keys)


async def forks(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver(cluster)
    before, after = trial.new_key(), trial.new_key()
    children = [[trial.new_key() for _ in range(5)] for _ in range(CHILDREN)]
    await driver.apply(add(before))
    await driver.call("fork", children=[[add(key) for key in keys] for keys in children])
    await driver.apply(add(after))
    await _expect_distinct_ids(trial, cluster, [before, after, *(key for keys in children for key in keys)])


async def _expect_distinct_ids(trial: Trial, cluster: Cluster, keys: list[bytes]) -> None:
    owners: dict[tuple[bytes, int], bytes] = {}
    for key in keys:
        for attempt in trial.script.attempts[key]:
            owner = owners.setdefault(attempt.id, key)
            expect(owner == key, f"the writes to {owner!r} and {key!r} have the same request id")
    expected = {key: {b"": 1} for key in keys}
    expect_equal("the counters", await cluster.store.scan(NAMESPACE, trial.prefix), expected)
