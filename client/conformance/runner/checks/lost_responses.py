"""Check 1: after a lost response, a write has one effect and returns its first outcome."""

import asyncio

from ..cluster import Cluster
from ..driver import Json, add
from ..expect import eventually, expect, expect_equal
from ..relay import Relay
from ..script import DROP_RESPONSE, Failure, Step
from ..trial import NAMESPACE, SHORT_ATTEMPT_MS, Trial

# This is twice the number of outcomes that a shard keeps for one client.
OTHER_WRITES = 20_000
CONCURRENT_WRITES = 100
WRITES_IN_FLIGHT = 20
# Every client stops retrying after this error, so a call ends without waiting for its deadline.
END_CALL = Step(failure=Failure("NO_MANAGER", "UNAVAILABLE", {"applied": "no", "lasting": "true"}))


async def retried_by_the_client(trial: Trial) -> None:
    cluster = await trial.cluster()
    driver = await trial.driver(cluster, SHORT_ATTEMPT_MS)
    never = Step(delay_response=asyncio.Event())
    for identity in trial.identities():
        for steps in ([DROP_RESPONSE], [DROP_RESPONSE] * 3, [never]):
            key = trial.new_key()
            trial.script.plan(key, *steps)
            response = await driver.write(add(key), idempotency_key=identity())
            await _expect_first_outcome(trial, cluster, key, response)
            expect(len(trial.script.attempts[key]) > len(steps), "an attempt has bypassed the proxy")


async def retried_much_later(trial: Trial) -> None:
    cluster = await trial.cluster()
    (proxy,) = await trial.proxies(cluster)
    relay = Relay(proxy)
    await relay.start()
    trial.resources.push_async_callback(relay.close)
    driver = await trial.driver_at([relay.address], direct_routing=False)
    unknown = {}
    for identity in trial.identities():
        key = trial.new_key()
        trial.script.plan(key, DROP_RESPONSE, END_CALL)
        unknown[key] = driver.write(add(key), idempotency_key=identity())
        expect_equal("the result of a write without a response", (await unknown[key])["result"], "unknown")

    # Only its own session can displace the outcome of a request id. Any keys could displace that of a key.
    keyed: Json = {"key": b"keyed", "delta": 1}
    await trial.together(lambda: cluster.store.write_many(NAMESPACE, {"add": keyed}, OTHER_WRITES))
    if not trial.client.speaks_http:
        other = trial.new_key()

        async def write_others() -> None:
            for _ in range(OTHER_WRITES // CONCURRENT_WRITES):
                await driver.apply(add(other))

        # A client that always routes would learn the node's own address, and never return to the proxy.
        await relay.switch_to(proxy if trial.client.routes else cluster.nodes[0].public)
        await asyncio.gather(*(write_others() for _ in range(CONCURRENT_WRITES)))
        await relay.switch_to(proxy)
        expect_equal(
            "the sum of the other writes", await cluster.store.counter(NAMESPACE, other), OTHER_WRITES
        )

    for key, call in unknown.items():
        earlier = len(trial.script.attempts[key])
        response = await driver.call("retry", of=call.id)
        expect(len(trial.script.attempts[key]) > earlier, "the retry has bypassed the proxy")
        await _expect_first_outcome(trial, cluster, key, response)
        expect_equal("duplicate", response["duplicate"], True)


async def broken_stream(trial: Trial) -> None:
    """The stream breaks while some of its writes have run, and others have not reached the cluster."""
    cluster = await trial.cluster()
    driver = await trial.driver(cluster)
    breaks = asyncio.Event()
    keys = [trial.new_key() for _ in range(WRITES_IN_FLIGHT)]
    for index, key in enumerate(keys):
        is_late = index % 2
        held = Step(delay_request=breaks, drop_request=True)
        trial.script.plan(key, held if is_late else Step(delay_response=breaks, drop_response=True))
    calls = [driver.write(add(key)) for key in keys]
    attempts = trial.script.attempts
    await eventually("half of the writes have run", lambda: all(attempts[key] for key in keys))
    await eventually("they have responses", lambda: all(attempts[key][0].has_response for key in keys[::2]))
    streamed = sum(attempts[key][0].is_on_stream for key in keys)
    expect(streamed > len(keys) // 2, f"only {streamed} of {len(keys)} concurrent writes use a stream")
    breaks.set()
    for index, (key, call) in enumerate(zip(keys, calls, strict=True)):
        await _expect_first_outcome(trial, cluster, key, await call)
        expect_equal(f"duplicate for {key!r}", (await call)["duplicate"], index % 2 == 0)


async def _expect_first_outcome(trial: Trial, cluster: Cluster, key: bytes, response: Json) -> None:
    expect_equal("the number of effects", await cluster.store.counter(NAMESPACE, key), 1)
    expect_equal(f"the result ({response.get('reason')})", response["result"], "applied")
    expect_equal("the returned counter", response["counter"], "1")
    expect_same_request(trial, key)


def expect_same_request(trial: Trial, key: bytes) -> None:
    attempts = trial.script.attempts[key]
    expect_equal(f"the number of ids for {key!r}", len({attempt.id for attempt in attempts}), 1)
    expect_equal(f"the number of contents for {key!r}", len({attempt.content for attempt in attempts}), 1)
