"""Check 4: a write that is reported as not applied never has an effect, and a cancelled one is unknown."""

import asyncio
import itertools

from ..driver import add, put
from ..expect import eventually, expect, expect_equal
from ..script import DROP_REQUEST, DROP_RESPONSE, Failure, Step
from ..trial import NAMESPACE, SHORT_ATTEMPT_MS, Trial
from .lost_responses import END_CALL

BUSY = Step(failure=Failure("OVERLOADED", "UNAVAILABLE", {"applied": "no"}))
DENIED = Step(failure=Failure("PERMISSION_DENIED", "PERMISSION_DENIED", {"applied": "no"}))


async def not_applied(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver(cluster)

    key, other = trial.new_key(), trial.new_key()
    await driver.apply(put(other, b"bytes"))
    expect_equal("an addition to bytes", (await driver.write(add(key), add(other)))["result"], "not_applied")
    expect_equal("the effects of a failed transaction", await cluster.store.counter(NAMESPACE, key), 0)

    # A refusal is definite only if no earlier attempt can have run.
    earlier_steps = itertools.product([BUSY, DROP_REQUEST, DROP_RESPONSE], repeat=2)
    for identity, earlier, last in itertools.product(trial.identities(), earlier_steps, [DENIED, END_CALL]):
        key, idempotency_key = trial.new_key(), identity()
        trial.script.plan(key, *earlier, last)
        result = (await driver.write(add(key), idempotency_key=idempotency_key))["result"]
        is_certain = earlier == (BUSY, BUSY) and idempotency_key is None
        expect_equal(f"the result after {earlier}", result, "not_applied" if is_certain else "unknown")
        expect(not is_certain or await cluster.store.counter(NAMESPACE, key) == 0, "the write has an effect")

    # The first attempt times out in the network, and arrives after the call has ended.
    driver = await trial.driver(cluster, SHORT_ATTEMPT_MS)
    for identity in trial.identities():
        key, arrives = trial.new_key(), asyncio.Event()
        trial.script.plan(key, Step(delay_request=arrives), DENIED)
        call = driver.write(add(key), idempotency_key=identity())
        expect_equal("the result of a write that is still in flight", (await call)["result"], "unknown")
        arrives.set()
        expect_equal("the result of its retry", (await driver.call("retry", of=call.id))["result"], "applied")
        expect_equal("the number of effects", await cluster.store.counter(NAMESPACE, key), 1)


async def cancelled(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver(cluster)
    await driver.apply(add(trial.new_key()), cancellable=True)
    key, following = trial.new_key(), trial.new_key()
    attempts = trial.script.attempts
    trial.script.plan(key, Step(delay_response=asyncio.Event()))
    call = driver.write(add(key), cancellable=True)
    await eventually("the write has run", lambda: any(attempt.has_response for attempt in attempts[key]))
    await driver.call("cancel", of=call.id)
    expect_equal("the result of a cancelled write", (await call)["result"], "unknown")

    await driver.apply(add(following), cancellable=True)
    expect(attempts[following][0].id != attempts[key][0].id, "the next write has the cancelled write's id")
    expect_equal("the number of attempts of the cancelled write", len(attempts[key]), 1)
    expect_equal("the effects of the next write", await cluster.store.counter(NAMESPACE, following), 1)
