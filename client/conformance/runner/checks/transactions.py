"""Check 12: a transaction takes keys of any shards, as soon as the namespace has the setting."""

import asyncio

from understudy_client._sharding import shard_of

from ..cluster import Cluster
from ..driver import Driver, Json, add, components_of
from ..expect import eventually, expect, expect_equal
from ..script import DROP_RESPONSE
from ..trial import NAMESPACE, Trial, new_idempotency_key
from .lost_responses import expect_same_request

SHARDS = 4
READS_DURING_TRANSFERS = 40
# Clients learn of the setting within a second.
SETTING_KNOWN_SECONDS = 1.1


async def across_shards(trial: Trial) -> None:
    cluster = await trial.cluster("--mode=in_sync", "--min-in-sync=1", shards=SHARDS)
    # The HTTP proxy cannot relay a watch.
    direct, proxied = await trial.driver(cluster, direct=True), await trial.driver(cluster)
    await _turned_on_later(trial, cluster, [direct, proxied])
    await _reads_one_moment(trial, direct)
    await _runs_once(trial, proxied)
    await _conditions(trial, direct)
    await _additions_without_result(trial, direct)
    await _bound_on_bytes(trial, direct)
    await _marks(trial, direct)


async def _turned_on_later(trial: Trial, cluster: Cluster, drivers: list[Driver]) -> None:
    source, target = _accounts(trial, 2)
    for driver in drivers:
        refused = await driver.write(*_transfer(source, target))
        ending = refused["result"], refused.get("reason")
        expect_equal("a transfer without the setting", ending, ("not_applied", "CROSS_SHARD"))
        expect("--transactions" in refused["message"], f"the setting is not named in {refused['message']!r}")
        expect_equal("the balances after a refusal", await _balances(driver, [source, target]), [0, 0])
    await trial.together(lambda: cluster.command("namespace", "alter", NAMESPACE, "--transactions"))

    async def is_accepted() -> bool:
        return bool((await drivers[0].write(*_transfer(source, target)))["result"] == "applied")

    await eventually("a client that was refused before can transfer", is_accepted)
    await asyncio.sleep(SETTING_KNOWN_SECONDS)


async def _runs_once(trial: Trial, driver: Driver) -> None:
    for identity in trial.identities():
        # The first key is not the smallest one.
        target, source = _accounts(trial, 2)
        transfer, idempotency_key = _transfer(source, target), identity()
        trial.script.plan(source, DROP_RESPONSE)
        first = await driver.apply(*transfer, idempotency_key=idempotency_key)
        expect_equal("the result after a lost response", first["counter"], "-5")
        expect(len(trial.script.attempts[source]) > 1, "an attempt has bypassed the proxy")
        expect_same_request(trial, source)
        expect_equal("the balances after a retry", await _balances(driver, [source, target]), [-5, 5])

    source, target = _accounts(trial, 2)
    transfer, idempotency_key = _transfer(source, target), new_idempotency_key()
    first = await driver.apply(*transfer, idempotency_key=idempotency_key)
    second = await driver.apply(*transfer, idempotency_key=idempotency_key)
    repeated = second["duplicate"], second["counter"], second["position"]
    expect_equal("the second response", repeated, (True, "-5", first["position"]))
    reordered = await driver.write(*reversed(transfer), idempotency_key=idempotency_key)
    expect_equal("a retry in another order", reordered.get("reason"), "REQUEST_ID_REUSED")
    expect_equal("the balances after the retries", await _balances(driver, [source, target]), [-5, 5])


async def _conditions(trial: Trial, driver: Driver) -> None:
    accounts = _accounts(trial, 2)
    await driver.apply(*(add(key, 0) for key in accounts))
    for source, target in (accounts, accounts[::-1]):
        before = await _balances(driver, accounts)
        failed = await driver.write(*_transfer(source, target), if_position="99.99")
        expect_equal("a transfer with a wrong position", failed["result"], "condition_failed")
        expect_equal("the balances after a failed condition", await _balances(driver, accounts), before)
        position = (await driver.get(source) or {})["position"]
        await driver.apply(*_transfer(source, target), if_position=position)


async def _additions_without_result(trial: Trial, driver: Driver) -> None:
    for first_flag, counter in ((True, None), (False, "-5")):
        accounts, idempotency_key = _accounts(trial, 2), new_idempotency_key()
        for flag in (first_flag, not first_flag):
            ops = [{**op, "no_result": flag} for op in _transfer(*accounts)]
            written = await driver.apply(*ops, idempotency_key=idempotency_key)
            expect_equal("the first attempt's result", written.get("counter"), counter)
        expect_equal("the balances after a retry", await _balances(driver, accounts), [-5, 5])


async def _bound_on_bytes(trial: Trial, driver: Driver) -> None:
    for order in (1, -1):
        text, counter = _accounts(trial, 2)[::order]
        await driver.apply({"op": "put", "key": text.hex(), "value": b"500".hex()}, add(counter))
        for source, target in ((text, counter), (counter, text)):
            failed = await driver.write(
                add(source, -5), {"op": "delete", "key": target.hex()}, if_at_least="5"
            )
            ending = failed["result"], bool(failed.get("not_a_counter"))
            expect_equal("a bound that fails", ending, ("condition_failed", source == text))


async def _reads_one_moment(trial: Trial, driver: Driver) -> None:
    accounts = _accounts(trial, SHARDS)
    reading = asyncio.create_task(_expect_zero_sums(driver, accounts))
    while not reading.done():
        await driver.apply(add(accounts[0], 1 - SHARDS), *map(add, accounts[1:]))
    await reading


async def _expect_zero_sums(driver: Driver, accounts: list[bytes]) -> None:
    for _ in range(READS_DURING_TRANSFERS):
        expect_equal("the sum of the balances", sum(await _balances(driver, accounts)), 0)


async def _marks(trial: Trial, driver: Driver) -> None:
    source, target, alone = _accounts(trial, 3)
    watch = driver.call("watch", keys=[source.hex(), target.hex(), alone.hex()])

    # The watch may begin after the first writes.
    async def has_seen_all() -> bool:
        await driver.apply(*_transfer(source, target))
        await driver.apply(add(alone))
        return watch.done()

    await eventually("the watch reports all keys", has_seen_all)
    expected = {source.hex(): True, target.hex(): True, alone.hex(): False}
    expect_equal("the marks of the changes", (await watch)["across_shards"], expected)
    parts = {source.hex(): 2, target.hex(): 2, alone.hex(): None}
    expect_equal("the numbers of parts", (await watch)["parts"], parts)


def _accounts(trial: Trial, count: int) -> list[bytes]:
    """Returns new keys of different shards, in ascending order."""
    by_shard: dict[int, bytes] = {}
    while len(by_shard) < count:
        key = trial.new_key()
        by_shard[shard_of(key, SHARDS)] = key
    return sorted(by_shard.values())


def _transfer(source: bytes, target: bytes) -> list[Json]:
    return [add(source, -5), add(target, 5)]


async def _balances(driver: Driver, accounts: list[bytes]) -> list[int]:
    objects = (await driver.call("get_many", keys=[key.hex() for key in accounts]))["objects"]
    return [int(components_of(found).get(b"", 0)) for found in objects]
