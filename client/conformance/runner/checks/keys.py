"""Check 8: an idempotency key means the same write in every process and language, until it is too old."""

import asyncio

from ..driver import Json, add
from ..expect import eventually, expect_equal
from ..script import Step
from ..trial import NAMESPACE, Trial, new_idempotency_key

KEY = b"shared"
# The key has the greatest length that is allowed.
IDEMPOTENCY_KEY = "user-7:order-17/".ljust(255, "x")


async def shared(trial: Trial) -> None:
    cluster = await trial.cluster()
    drivers = [await trial.driver(cluster) for _ in range(2)]
    release = asyncio.Event()
    trial.script.plan(KEY, *[Step(delay_request=release)] * len(drivers))
    calls = [driver.write(add(KEY, 5), idempotency_key=IDEMPOTENCY_KEY) for driver in drivers]
    await eventually("both writes are sent", lambda: len(trial.script.attempts[KEY]) >= len(drivers))
    await trial.wait_for_others()
    release.set()

    async def combine(responses: list[list[Json]]) -> list[Json]:
        return [response for of_client in responses for response in of_client]

    responses = await trial.group.meet(await asyncio.gather(*calls), combine)
    expect_equal("the results", {(it["result"], it.get("counter")) for it in responses}, {("applied", "5")})
    expect_equal("the number of log positions", len({it["position"] for it in responses}), 1)
    expect_equal("the responses that are not duplicates", sum(not it["duplicate"] for it in responses), 1)

    refused = await drivers[0].write(add(KEY, 6), idempotency_key=IDEMPOTENCY_KEY)
    ending = refused["result"], refused.get("reason")
    expect_equal("other content under the key", ending, ("not_applied", "REQUEST_ID_REUSED"))
    expect_equal("the counter", await cluster.store.counter(NAMESPACE, KEY), 5)
    expect_equal("first_applied after an applied write", refused["first_applied"], True)
    idempotency_key = new_idempotency_key()
    await drivers[0].write(add(KEY, -9), if_at_least="9", idempotency_key=idempotency_key)
    refused = await drivers[1].write(add(KEY, -1), idempotency_key=idempotency_key)
    expect_equal("first_applied after a failed condition", refused["first_applied"], False)


async def aged(trial: Trial) -> None:
    cluster = await trial.cluster("--dedup-age-ms=1000")
    driver = await trial.driver(cluster)
    key, idempotency_key = trial.new_key(), new_idempotency_key()

    async def has_run_again() -> bool:
        response = await driver.apply(add(key), idempotency_key=idempotency_key)
        expect_equal("the counter", response["counter"], "1" if response["duplicate"] else "2")
        return not response["duplicate"]

    await driver.apply(add(key), idempotency_key=idempotency_key)
    await eventually("the key runs again", has_run_again)
