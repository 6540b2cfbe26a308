"""Check 19: a lock has one holder among all libraries, is renewed, and has a queue without polling."""

import asyncio
import re

from ..cluster import Cluster
from ..driver import Call, Driver, Json, position_of
from ..expect import Violation, eventually, expect, expect_equal
from ..script import DROP_RESPONSE, Script, Step
from ..trial import NAMESPACE, Trial

SHARDS = 4
CONTESTED = b"contested"
CONTENDERS = 2
TURNS = 3
HOLD_SECONDS = 0.02
LONG_TTL_MS = 600_000
SHORT_TTL_MS = 1500
# A waiter that has joined the queue reads the object, and opens a stream. It may read one more thing.
WAITER_REQUESTS_MAX = 3
WAITERS_PER_DRIVER = 4
# A waiter tries, joins, takes and releases.
RECORDS_PER_WAITER = 4
# On a busy machine a waiter can miss its second. The queue then expires, and its order is lost.
ORDER_TRIES = 3


async def held(trial: Trial) -> None:
    cluster = await _cluster(trial)
    holder, waiter = await trial.driver(cluster, direct=True), await trial.driver(cluster)
    await _excludes(trial, cluster, holder)
    await _times_out(trial, cluster, holder, waiter)
    # A busy machine can delay a renewal until the lock is lost. So the check repeats with more time.
    for ttl_ms in (SHORT_TTL_MS, 4 * SHORT_TTL_MS, 16 * SHORT_TTL_MS):
        if await _outlasts_ttl(trial, cluster, holder, waiter, ttl_ms):
            return
    raise Violation("the holder has lost its lock every time")


async def _excludes(trial: Trial, cluster: Cluster, driver: Driver) -> None:
    # All trials use the same two lists.
    holders, *_ = await trial.collect(list[str]())
    tokens, *_ = await trial.collect(list[tuple[int, int]]())

    async def contend() -> None:
        for _ in range(TURNS):
            lock = _lock(driver, CONTESTED, LONG_TTL_MS)
            token, owner = position_of((await lock)["token"]), (await lock)["owner"]
            try:
                holders.append(owner)
                expect_equal("the holders", holders, [owner])
                expect(not tokens or tokens[-1] < token, f"the token {token} follows {tokens[-1:]}")
                tokens.append(token)
                await _expect_stored(cluster, CONTESTED, await lock)
                await asyncio.sleep(HOLD_SECONDS)
            finally:
                holders.remove(owner)
                was_held = await _unlock(driver, lock)
            expect(was_held, "the release reports a lost lock")

    await asyncio.gather(*(contend() for _ in range(CONTENDERS)))


async def _times_out(trial: Trial, cluster: Cluster, holder: Driver, waiter: Driver) -> None:
    key = trial.new_key()
    lock = _lock(holder, key, LONG_TTL_MS, timeout_ms=0)
    await _expect_stored(cluster, key, await lock)
    for timeout_ms in (0, 200):
        refused = await _lock(waiter, key, LONG_TTL_MS, timeout_ms=timeout_ms)
        expect_equal(f"the token after a timeout of {timeout_ms} ms", refused["token"], None)
        # Near a timeout above 0, a busy machine can make the last request late.
        expect(timeout_ms > 0 or "unavailable" not in refused, "another holder is reported as an outage")
    await _expect_stored(cluster, key, await lock)
    await _until_queued(cluster, key, 0, asyncio.Future())
    expect(await _unlock(holder, lock), "the release reports a lost lock")
    expect_equal("the object of a released lock", await cluster.store.get(NAMESPACE, key), None)

    # The retry has to get the first outcome, or the client would wait for its own lock.
    trial.script.plan(key, DROP_RESPONSE)
    successor = await _lock(waiter, key, LONG_TTL_MS, timeout_ms=0)
    await _unlock(holder, lock)
    await _expect_stored(cluster, key, successor)


async def _outlasts_ttl(trial: Trial, cluster: Cluster, holder: Driver, waiter: Driver, ttl_ms: int) -> bool:
    """Returns False if the holder has lost the lock."""
    key = trial.new_key()
    lock = _lock(holder, key, ttl_ms)
    first = await lock
    waiting = _lock(waiter, key, LONG_TTL_MS)
    await _until_queued(cluster, key, 1, waiting)
    requests, expiry_times = trial.script.requests, []

    async def is_renewed() -> bool:
        # Neither a renewal nor the removal of a longer key may wake the waiter.
        await cluster.store.put(NAMESPACE, key + b"/other")
        await cluster.store.write(NAMESPACE, {"delete": {"key": key + b"/other"}})
        found = await cluster.store.get(NAMESPACE, key)
        if found is None or waiting.done():
            return True
        expiry_times.append(found.expires_at_ms)
        return expiry_times[-1] > expiry_times[0] + ttl_ms

    await eventually("the lock has outlasted its time to live", is_renewed)
    requests, has_waited = trial.script.requests - requests, not waiting.done()
    was_held = await _unlock(holder, lock)
    expect(position_of((await waiting)["token"]) > position_of(first["token"]), "the token has not risen")
    await _unlock(waiter, waiting)
    if was_held:
        expect(has_waited, "the waiter has acquired a lock that was held")
        expect(requests <= WAITER_REQUESTS_MAX, f"the waiter has sent {requests} requests")
    return was_held


async def queued(trial: Trial) -> None:
    """The waiters of all libraries share one queue."""
    cluster = await trial.cluster("--mode=in_sync", "--min-in-sync=1")
    drivers, scripts = await trial.collect(await trial.driver(cluster)), await trial.collect(trial.script)
    await trial.together(lambda: _serves_in_order(cluster, drivers, scripts))

    driver, doomed = await trial.driver(cluster, direct=True), await trial.driver(cluster, direct=True)
    key = trial.new_key()
    holder, _, alive = await _line_up(cluster, key, [driver, doomed, driver])
    await doomed.close()
    await _unlock(driver, holder)
    await _expect_stored(cluster, key, await alive)

    # An earlier version releases the lock by deleting the object with its queue.
    key = trial.new_key()
    _, *waiters = await _line_up(cluster, key, [driver] * 4)
    await cluster.store.write(NAMESPACE, {"delete": {"key": key}})
    await asyncio.gather(*(_use(driver, waiter) for waiter in waiters))
    expect_equal("the object after the last release", await cluster.store.get(NAMESPACE, key), None)


async def _serves_in_order(cluster: Cluster, drivers: list[Driver], scripts: list[Script]) -> None:
    line = drivers * WAITERS_PER_DRIVER
    for number in range(ORDER_TRIES):
        key = b"line-%d" % number
        locks = await _line_up(cluster, key, [drivers[0], *line])
        tokens = await asyncio.gather(*map(_use, [drivers[0], *line], locks))
        records = len({attempt.id for script in scripts for attempt in script.attempts[key]})
        if records <= 2 + RECORDS_PER_WAITER * len(line) and tokens == sorted(tokens):
            return
    raise Violation(f"{len(line)} waiters have written {records} records, and got the tokens {tokens}")


async def _line_up(cluster: Cluster, key: bytes, drivers: list[Driver]) -> list[Call]:
    """The first driver gets the lock, and the others join its queue in turn."""
    locks = []
    for waiters, driver in enumerate(drivers):
        locks.append(_lock(driver, key, LONG_TTL_MS))
        await (_until_queued(cluster, key, waiters, locks[-1]) if waiters else locks[0])
    return locks


async def _until_queued(cluster: Cluster, key: bytes, waiters: int, last: "asyncio.Future[Json]") -> None:
    """Waits until the queue has this length, or the last waiter's call has ended."""

    async def is_queued() -> bool:
        found = await cluster.store.get(NAMESPACE, key)
        return last.done() or (found is not None and len(found.components) == 1 + waiters)

    await eventually(f"the queue has {waiters} waiters", is_queued)


async def _use(driver: Driver, lock: Call) -> tuple[int, int]:
    token = position_of((await lock)["token"])
    expect(await _unlock(driver, lock), "the release reports a lost lock")
    return token


async def lost(trial: Trial) -> None:
    cluster = await _cluster(trial)
    holder, waiter = await trial.driver(cluster), await trial.driver(cluster, direct=True)
    await asyncio.gather(_taken_away(trial, cluster, holder), _not_renewed(trial, holder))
    await _expired_before_response(trial, cluster, holder)

    key = trial.new_key()
    first = await _lock(holder, key, SHORT_TTL_MS)
    waiting = _lock(waiter, key, LONG_TTL_MS)
    await holder.close()
    await _expect_stored(cluster, key, await waiting)
    expect(position_of((await waiting)["token"]) > position_of(first["token"]), "the token has not risen")


async def _taken_away(trial: Trial, cluster: Cluster, holder: Driver) -> None:
    key = trial.new_key()
    lock = _lock(holder, key, SHORT_TTL_MS)
    await lock
    await cluster.store.put(NAMESPACE, key, b"another owner")
    expect_equal(
        "held, after another owner took over", (await holder.call("lost", of=lock.id))["held"], False
    )
    expect(not await _unlock(holder, lock), "the release reports that a lost lock was held")
    found = await cluster.store.get(NAMESPACE, key)
    expect(found is not None and not found.expires_at_ms, "the old holder has changed the new owner's lock")


async def _expired_before_response(trial: Trial, cluster: Cluster, driver: Driver, tries: int = 10) -> None:
    """A single try must report an outage, and neither a lock nor another holder."""
    key, expired = trial.new_key(), asyncio.Event()
    trial.script.plan(key, Step(delay_response=expired))
    lock = _lock(driver, key, SHORT_TTL_MS, timeout_ms=0)

    async def has_expired() -> bool:
        has_run = any(attempt.has_response for attempt in trial.script.attempts[key])
        return has_run and await cluster.store.get(NAMESPACE, key) is None

    await eventually("the lock has expired", has_expired)
    expired.set()
    response = await lock
    if trial.script.attempts[key][0].is_refused:
        # A busy node has refused the delayed attempt, so its retry was in time.
        expect(tries > 1, "the node refuses the first attempt of every lock")
        await _expired_before_response(trial, cluster, driver, tries - 1)
        return
    expect_equal("the token of a lock that has expired", response["token"], None)
    expect("unavailable" in response, "a late response is reported as another holder")


async def _not_renewed(trial: Trial, holder: Driver) -> None:
    """The holder has to notice the loss by its own clock, because no response arrives."""
    key = trial.new_key()
    lock = _lock(holder, key, SHORT_TTL_MS)
    await lock
    trial.script.plan(key, *[Step(delay_request=asyncio.Event())] * 1000)
    expect_equal("held, without renewals", (await holder.call("lost", of=lock.id))["held"], False)
    trial.script.plan(key)
    expect(not await _unlock(holder, lock), "the release reports that a lost lock was held")


async def _cluster(trial: Trial) -> Cluster:
    return await trial.cluster("--mode=in_sync", "--min-in-sync=1", shards=SHARDS)


async def _expect_stored(cluster: Cluster, key: bytes, lock: Json) -> None:
    """Requires the stored form that all libraries share. The lock must not have been renewed yet."""
    found = await cluster.store.get(NAMESPACE, key)
    if found is None or lock["token"] is None:
        raise Violation(f"the lock is {lock}, and its object is {found}")
    owner = bytes.fromhex(lock["owner"])
    expect(re.fullmatch(rb"[0-9a-f]{32}", owner) is not None, f"the owner is {owner!r}")
    expect_equal("the value of the lock", found.components[0].value.data, owner)
    written_at = found.components[0].pair
    expect_equal("the token", position_of(lock["token"]), (written_at.epoch, written_at.version))
    expect(found.expires_at_ms > 0, "the lock has no time to live")


def _lock(driver: Driver, key: bytes, ttl_ms: int, **options: int) -> Call:
    return driver.call("lock", key=key.hex(), ttl_ms=ttl_ms, **options)


async def _unlock(driver: Driver, lock: Call) -> bool:
    return bool((await driver.call("unlock", of=lock.id))["was_held"])
