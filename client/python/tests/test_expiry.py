"""Times to live, counts and reverse scans against a real cluster."""

from datetime import timedelta

import pytest

HOUR = timedelta(hours=1)


def test_writes_set_keep_and_remove_the_time(shop, key):
    assert shop.put(key, "a", ttl=HOUR).results == (False,)
    first = shop.get(key)
    assert timedelta(0) < first.ttl < 2 * HOUR
    shop.update(key, lambda old: old + b"b")
    assert shop.add(key, 1, name="n", ttl=5 * HOUR) == 1
    assert shop.expire(key, 5 * HOUR, only_if_unset=True)
    assert shop.get(key).expires_at == first.expires_at
    shop.update(key, lambda old: old, ttl=3 * HOUR)
    assert shop.get(key).expires_at > first.expires_at + HOUR
    assert shop.persist(key)
    assert (shop.get(key).expires_at, shop.get(key).ttl) == (None, None)
    assert shop.expire(key, 60)
    shop.put(key, "c")
    assert shop.get(key).expires_at is None
    assert (shop.expire(key + "absent", HOUR), shop.persist(key + "absent")) == (False, False)


@pytest.mark.parametrize("method", ["watch", "follow"])
def test_folded_events_equal_a_scan(shop, key, method):
    cursor = shop.cursor(key)
    for name in "abc":
        shop.put(key + name, name, ttl=HOUR)
    shop.expire(key + "a", 2 * HOUR)
    shop.persist(key + "b")
    shop.expire(key + "c", 0.001)
    values, times = {}, {}
    for event in getattr(shop, method)(prefix=key, cursor=cursor):
        for change in event.objects:
            times[change.key] = change.expires_at
            values.update((change.key, component.new) for component in change.components)
        if event.expired:
            break
    folded = [(name, value, times[name]) for name, value in values.items() if value is not None]
    assert folded == [(stored.key, stored.value, stored.expires_at) for stored in shop.scan(key)]
    assert len(folded) == 2


def test_counts_and_reverse_scans_span_all_shards(shop, key, monkeypatch):
    monkeypatch.setattr("understudy_client._reads.PAGE_OBJECTS", 3)
    prefix = key[1:-1]
    keys = [f"{prefix}{number}" for number in range(8)]
    for name in keys:
        shop.put(name, "v")
    assert (shop.count(prefix), shop.count(start=keys[2], end=keys[5])) == (8, 3)
    assert [stored.key.decode() for stored in shop.scan(prefix, reverse=True, limit=7)] == keys[:0:-1]
