"""Check 9: extreme keys, values, positions and records pass through a client unchanged."""

from ..driver import add, components_of, position_of, put, set_component
from ..expect import expect, expect_equal
from ..store import Components
from ..trial import NAMESPACE, Trial
from .follower import Follower

MIB = 1024 * 1024
ALL_BYTES = bytes(range(256))


async def extremes(trial: Trial) -> None:
    cluster = await trial.cluster(shards=4)
    driver = await trial.driver(cluster, direct=True)
    prefix = trial.prefix
    expected: dict[bytes, Components] = {}

    # A library could take the third key for base64, and an HTTP client could shorten the fourth.
    keys = [prefix + ALL_BYTES, prefix.ljust(4096, b"\xff"), prefix + b"QUJD", prefix + "a/../é?#%".encode()]
    for key, value in zip(keys, [b"", ALL_BYTES * (MIB // 256), b"QUJD", b"\x00"], strict=True):
        await driver.apply(put(key, value))
        expected[key] = {b"": value}
    key = trial.new_key()
    await driver.apply(set_component(key, ALL_BYTES, b""), set_component(key, b"", b"\xff"))
    expected[key] = {ALL_BYTES: b"", b"": b"\xff"}

    # The third value is the first integer that a double cannot hold.
    for number, beyond in ((2**63 - 1, 1), (-(2**63), -1), (2**53 + 1, 2**63 - 1)):
        key = trial.new_key()
        expect_equal("the new counter", (await driver.apply(add(key, number)))["counter"], str(number))
        expect_equal("an overflow", (await driver.write(add(key, beyond)))["result"], "not_applied")
        expected[key] = {b"": number}

    # Keys with the same tag are in one shard. These 32 keys without a tag are not.
    for tag in (b"{7}", b"{\xff\x00}"):
        tagged = [b"%s%s%d" % (prefix, tag, index) for index in range(32)]
        await driver.apply(*map(add, tagged))
        expected |= {key: {b"": 1} for key in tagged}
    refused = await driver.write(*(add(trial.new_key()) for _ in range(32)))
    expect_equal(
        "keys of several shards", (refused["result"], refused["reason"]), ("not_applied", "CROSS_SHARD")
    )

    expect_equal("the stored objects", await cluster.store.scan(NAMESPACE, prefix), expected)
    expect_equal("the client's scan", list((await driver.scan(prefix)).items()), sorted(expected.items()))
    for key, components in expected.items():
        expect_equal(f"the object {key[:40]!r}", components_of(await driver.get(key)), components)
    expect_equal("an absent object", await driver.get(trial.new_key()), None)


async def high_epochs(trial: Trial) -> None:
    # A restore raises the epochs by 2^32.
    cluster = await trial.restored(await trial.cluster())
    driver = await trial.driver(cluster, direct=True)
    key = trial.new_key()
    position = (await driver.apply(add(key)))["position"]
    stored = await cluster.store.get(NAMESPACE, key)
    assert stored is not None
    epoch, version = stored.pair.epoch, stored.pair.version
    expect(epoch > 2**32, f"the epoch after a restore is only {epoch}")
    expect_equal("the position of the write", position_of(position), (epoch, version))
    expect_equal("the position of the object", (await driver.get(key) or {}).get("position"), position)
    truncated = await driver.write(add(key), if_position=f"{epoch % 2**32}.{version}")
    expect_equal("a condition with a truncated epoch", truncated["result"], "condition_failed")
    await driver.apply(add(key), if_position=position)

    # The second call resumes at a cursor with such an epoch.
    follower = Follower(trial, cluster, driver)
    await follower.catch_up()
    follower.seen.clear()
    await follower.catch_up()
    expect_equal("the events after the cursor", follower.seen, {"change"})


async def largest_record(trial: Trial) -> None:
    """The record of the largest write has 12 MiB. Only conflicts reach 16 MiB, so the proxy adds the rest."""
    cluster = await trial.cluster()
    trial.script.pads_large_records = True
    # The HTTP proxy cannot relay a watch.
    follower = Follower(trial, cluster, await trial.driver(cluster, direct=trial.client.speaks_http))

    async def replace(byte: bytes) -> None:
        # The remaining 4 KiB of each value leave room for keys and positions.
        puts = ({"put": {"key": b"%d" % index, "value": byte * (MIB - 4096)}} for index in range(4))
        await cluster.store.write(NAMESPACE, *puts)

    await trial.together(lambda: replace(b"a"))
    await trial.together(lambda: replace(b"b"))
    await follower.catch_up()
    expect_equal("the follower's events", follower.seen, {"change"})
