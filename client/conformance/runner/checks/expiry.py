"""Check 11: an object keeps its expiry time through a retry, a failover and a restore, and then goes."""

from ..cluster import Cluster
from ..driver import Driver, add, put
from ..expect import eventually, expect, expect_equal
from ..script import DROP_RESPONSE
from ..trial import NAMESPACE, Trial, new_idempotency_key
from .lost_responses import END_CALL

LONG_TTL_MS = 86_400_000
# An object with this time to live usually becomes due during the failover or the restore.
SHORT_TTL_MS = 1500


async def survives(trial: Trial) -> None:
    cluster = await trial.cluster("--mode=in_sync", nodes=3)
    driver = await trial.driver(cluster)
    idempotency_key = new_idempotency_key()
    lasting, retried, kept, brief = (trial.new_key() for _ in range(4))
    expiry_times: dict[bytes, int] = {}

    async def expect_unchanged(cluster: Cluster, driver: Driver) -> None:
        """Repeats the keyed write, and compares the expiry times with their first values."""
        await driver.apply(put(lasting, b"session", LONG_TTL_MS), idempotency_key=idempotency_key)
        for key in (lasting, retried):
            stored = await cluster.store.get(NAMESPACE, key)
            expires_at_ms = 0 if stored is None else stored.expires_at_ms
            expect(expires_at_ms > 0, f"the object {key!r} is absent, or has no expiry time")
            expect_equal("the expiry time", expires_at_ms, expiry_times.setdefault(key, expires_at_ms))

        async def has_ttl() -> bool:
            # A node omits the remaining time until it has learned the cluster's time.
            return 0 < int((await driver.get(lasting) or {}).get("ttl_ms") or 0) < 2 * LONG_TTL_MS

        await eventually("the client reports the remaining time", has_ttl)
        found = await driver.get(kept)
        expect(found is not None and found.get("ttl_ms") is None, f"the object without expiry is {found}")

    async def expect_expiry(driver: Driver) -> None:
        async def is_gone() -> bool:
            return brief not in await driver.scan(trial.prefix)

        await eventually("the object has expired", is_gone)
        expect_equal("the expired object", await driver.get(brief), None)

    async def fail_over() -> None:
        primary = await cluster.wait_for_primary(NAMESPACE)
        await primary.kill()
        await cluster.wait_for_primary(NAMESPACE, other_than=primary)
        await primary.start()
        await cluster.wait_until_healthy()

    await driver.apply(put(kept, b"", LONG_TTL_MS))
    await driver.apply({"op": "expire", "key": kept.hex(), "ttl_ms": None})
    # A failover by accident may refuse an attempt, so the write repeats until it has run.
    call = None
    while call is None or await cluster.store.get(NAMESPACE, retried) is None:
        trial.script.plan(retried, DROP_RESPONSE, END_CALL)
        retry = None if call is None else driver.call("retry", of=call.id)
        call = retry or driver.write(put(retried, b"session", LONG_TTL_MS))
        expect_equal("the result of a write without a response", (await call)["result"], "unknown")
    await expect_unchanged(cluster, driver)

    await trial.wait_for_others()
    await driver.apply(add(brief), {"op": "expire", "key": brief.hex(), "ttl_ms": SHORT_TTL_MS})
    await trial.together(fail_over)
    expect_equal("the result of the retry", (await driver.call("retry", of=call.id))["result"], "applied")
    await expect_unchanged(cluster, driver)
    await expect_expiry(driver)

    await trial.wait_for_others()
    await driver.apply(put(brief, b"login", SHORT_TTL_MS))
    cluster = await trial.restored(cluster)
    driver = await trial.driver(cluster)
    await expect_unchanged(cluster, driver)
    await expect_expiry(driver)
