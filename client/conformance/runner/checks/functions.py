"""Check 21: a transaction's function sees one state, and takes effect once under an idempotency key."""

import asyncio

from ..cluster import Cluster
from ..driver import Driver, Json, add, delete, put
from ..expect import eventually, expect, expect_equal
from ..script import DROP_RESPONSE, Step
from ..trial import NAMESPACE, Trial, new_idempotency_key

SHARDS = 4
ACROSS_SHARDS = ("--mode=in_sync", "--min-in-sync=1", "--transactions")
# With these, a call passes several slots of its key's chain before it takes effect.
REFUSED_CALLS = 2


def get(key: bytes) -> Json:
    return {"op": "get", "key": key.hex()}


def extend(key: bytes, value: bytes) -> Json:
    return {"op": "extend", "key": key.hex(), "value": value.hex()}


def require(at_least: int) -> Json:
    return {"op": "require", "at_least": str(at_least)}


def counters(response: Json) -> list[int]:
    return [0 if it is None else int(it["counter"]) for it in response["reads"]]


async def transact(driver: Driver, *steps: Json, key: str | None = None) -> Json:
    return await driver.call("transact", steps=steps, **({"idempotency_key": key} if key else {}))


async def consistent(trial: Trial) -> None:
    cluster = await trial.cluster(*ACROSS_SHARDS, shards=SHARDS)
    driver, store = await trial.driver(cluster), cluster.store
    first, second, result = (trial.new_key_in(shard, SHARDS) for shard in range(3))
    await driver.apply(add(second, 10))

    async def move_one() -> None:
        await store.write(
            NAMESPACE, *({"add": {"key": k, "delta": d}} for k, d in ((first, 1), (second, -1)))
        )

    # A transfer between the two reads makes the first run see a sum of 9.
    for name, steps in (("a result", []), ("an exception", [require(10)]), ("a write", [add(result)])):
        trial.script.before_read[second] = move_one
        response = await transact(driver, get(first), get(second), *steps)
        expect_equal(f"the ending after {name}", (response["result"], response["runs"]), ("applied", 2))
        expect_equal(f"the sum after {name}", sum(counters(response)), 10)
    expect_equal("the effects of the write", await store.counter(NAMESPACE, result), 1)

    raised = await transact(driver, add(result), get(first), get(second), require(11))
    expect_equal("a real exception", (raised["result"], raised["runs"]), ("raised", 1))
    expect_equal("the counter after the exception", await store.counter(NAMESPACE, result), 1)

    new = trial.new_key()
    steps = [add(result, 5), get(result), delete(result), get(result), put(new, b"a"), extend(new, b"b")]
    response = await transact(driver, *steps, get(new))
    expect_equal("the reads of own writes", response["reads"], [{"counter": "6"}, None, b"ab".hex()])
    failed = await transact(driver, add(new), add(result))
    expect_equal("an addition to bytes", (failed["result"], failed["runs"]), ("not_applied", 1))

    # One read across shards cannot return all these objects, so their validation needs several.
    large = [trial.new_key_in(shard % SHARDS, SHARDS) for shard in range(5)]
    for key in large:
        await store.put(NAMESPACE, key, bytes(1_000_000))
    response = await transact(driver, *map(get, [*large, trial.new_key()]))
    expect_equal("the ending after large reads", (response["result"], response["runs"]), ("applied", 1))

    trial.script.plan(result, DROP_RESPONSE)
    response = await transact(driver, get(result), add(result))
    expect_equal("the ending after a lost response", (response["result"], response["runs"]), ("applied", 1))
    expect_equal("the effects after a lost response", await store.counter(NAMESPACE, result), 1)


async def _grow(cluster: Cluster) -> None:
    await cluster.command("namespace", "alter", NAMESPACE, f"--shards={2 * SHARDS}", "--separate-keys")

    async def has_grown() -> bool:
        shards = await cluster.command("cluster", "shards", f"--namespace={NAMESPACE}")
        return len(shards["shards"]) == 2 * SHARDS

    await eventually("the namespace has grown", has_grown)
    await cluster.wait_until_healthy()


async def once(across_shards: bool, trial: Trial) -> None:
    """All libraries share one idempotency key. Each call also writes a key of its own."""
    cluster = await trial.cluster(*(ACROSS_SHARDS if across_shards else ()), shards=SHARDS)
    driver, store = await trial.driver(cluster), cluster.store
    tag = b"" if across_shards else b"{7}"
    balance, key = tag + b"wallet", "order-17".ljust(255, "x")

    async def pay() -> Json:
        receipt = put(tag + b"receipt/" + trial.new_key(), b"")
        return await transact(driver, get(balance), require(5), add(balance, -5), receipt, key=key)

    for _ in range(REFUSED_CALLS):
        expect_equal("a payment without money", (await pay())["result"], "raised")
    await trial.together(lambda: store.write(NAMESPACE, {"add": {"key": balance, "delta": 100}}))

    release, earlier = asyncio.Event(), len(trial.script.attempts[balance])
    trial.script.plan(balance, *[Step(delay_request=release)] * 2)
    calls = asyncio.gather(pay(), pay())
    await eventually("both commits are sent", lambda: len(trial.script.attempts[balance]) >= earlier + 2)
    await trial.wait_for_others()
    release.set()
    results = [it["result"] for of_client in await trial.collect(await calls) for it in of_client]
    expect_equal("the results", sorted(results), ["applied"] + ["duplicate"] * (len(results) - 1))
    expect_equal("the balance", await store.counter(NAMESPACE, balance), 95)
    expect_equal("the number of receipts", len(await store.scan(NAMESPACE, tag + b"receipt/")), 1)

    await trial.together(lambda: store.write(NAMESPACE, {"delete": {"key": balance}}))
    expect_equal("a retry whose function raises", (await pay())["result"], "duplicate")

    if not across_shards:
        # After a growth, the refusal of a transaction across shards says that the outcome is unknown.
        await trial.together(lambda: _grow(cluster))
        expect_equal("a retry after a growth", (await pay())["result"], "duplicate")
        for _ in range(SHARDS):
            response = await transact(driver, add(trial.new_key()), key=new_idempotency_key())
            expect_equal("a new call after a growth", response["result"], "applied")

    # Only the nonce tells the second call from the library's own retry.
    counter, key = trial.new_key(), new_idempotency_key()
    trial.script.plan(counter, DROP_RESPONSE)
    results = [(await transact(driver, add(counter), key=key))["result"] for _ in range(2)]
    expect_equal("two calls with the same content", results, ["applied", "duplicate"])
    if across_shards:
        others = [trial.new_key_in(shard, SHARDS) for shard in range(SHARDS)]
        results = [(await transact(driver, add(other), key=key))["result"] for other in others]
        expect(set(results) == {"duplicate"}, f"retries that write to other shards end with {results}")
