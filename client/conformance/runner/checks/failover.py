"""Check 2: no write runs twice in a failover, and in the mode in_sync no acknowledged write is lost."""

import asyncio

from ..driver import Json, add
from ..expect import eventually, expect, expect_equal
from ..script import Step
from ..trial import NAMESPACE, SHORT_ATTEMPT_MS, Trial
from .lost_responses import expect_same_request

# The pause keeps the load small. Held writes ensure that the failover interrupts some calls.
PAUSE_SECONDS = 0.15
WRITES_PER_PHASE = 4


async def under_load(mode: str, trial: Trial, freezes: bool) -> None:
    cluster = await trial.cluster(f"--mode={mode}", nodes=3)
    driver = await trial.driver(cluster, SHORT_ATTEMPT_MS)
    responses: dict[bytes, Json] = {}
    has_failed, is_done = asyncio.Event(), asyncio.Event()

    async def write(key: bytes, idempotency_key: str | None) -> None:
        responses[key] = await driver.write(add(key), idempotency_key=idempotency_key)

    async def keep_writing(index: int) -> None:
        while not is_done.is_set():
            await write(trial.new_key(), trial.identities()[index]())
            await asyncio.sleep(PAUSE_SECONDS)

    async def wait_for_writes() -> None:
        wanted = len(responses) + WRITES_PER_PHASE
        await eventually("writes finish", lambda: len(responses) >= wanted or any(it.done() for it in load))

    load = [asyncio.create_task(keep_writing(index)) for index in range(len(trial.identities()))]
    trial.resources.callback(is_done.set)
    await wait_for_writes()
    primary = await trial.together(lambda: cluster.wait_for_primary(NAMESPACE))

    # These writes run at the old primary, and the proxy loses their responses until it has failed.
    held = {trial.new_key(): identity() for identity in trial.identities()}
    for key in held:
        trial.script.plan(key, *[Step(delay_response=has_failed, drop_response=True)] * 1000)
    held_writes = [asyncio.create_task(write(*entry)) for entry in held.items()]
    attempts = trial.script.attempts
    await eventually(
        "the writes have run", lambda: all(any(it.has_response for it in attempts[k]) for k in held)
    )

    async def fail() -> None:
        if freezes:
            primary.freeze()
        else:
            await primary.kill()

    async def recover() -> None:
        await cluster.wait_for_primary(NAMESPACE, other_than=primary)
        if freezes:
            primary.thaw()
        else:
            await primary.start()

    await trial.together(fail)
    for key in held:
        trial.script.plan(key)
    has_failed.set()
    await asyncio.gather(*held_writes)
    await wait_for_writes()
    await trial.together(recover)
    await wait_for_writes()
    is_done.set()
    await asyncio.gather(*load)
    await trial.together(cluster.wait_until_healthy)

    objects = await cluster.store.scan(NAMESPACE, trial.prefix)
    for key, response in responses.items():
        effects = objects.get(key, {}).get(b"", 0)
        expect(effects in (0, 1), f"the write to {key!r} has run {effects!r} times")
        expect_same_request(trial, key)
        if mode == "in_sync" or response.get("reason") != "CONFLICT":
            expect_equal(f"the result for {key!r} ({response.get('reason')})", response["result"], "applied")
            expect_equal(f"the returned counter of {key!r}", response["counter"], "1")
        if mode == "in_sync":
            expect_equal(f"the effects of the acknowledged write to {key!r}", effects, 1)
