"""`modify` against a real cluster."""

import asyncio

import pytest
from fake_node import error, lose_response

from understudy_client import DELETE, KEEP, AsyncClient, Client, OperationFailed, OutcomeUnknown
from understudy_client._generated.objects_pb2 import ExecuteRequest


def test_a_value_keeps_other_components_and_the_expiry_time(shop, key):
    shop.transaction().put(key, "a", ttl=1000).put(key, "red", name="colour").commit()
    before = shop.get(key)
    written = shop.modify(key, lambda found: found.value + b"b")
    shop.modify(key, lambda found: "blue", name="colour")
    after = shop.get(key)
    assert (after.components, after.expires_at) == ({b"": b"ab", b"colour": b"blue"}, before.expires_at)
    assert before.position < written.position < after.position
    shop.modify(key, lambda found: "", ttl=2000)
    assert shop.get(key).expires_at > before.expires_at


def test_keep_writes_nothing_and_delete_removes_the_object(shop, key):
    written = shop.transaction().put(key, "a").put(key, "red", name="colour").commit()
    assert shop.modify(key, lambda found: KEEP, ttl=5) is None
    assert shop.get(key).position == written.position
    assert shop.modify(key, lambda found: DELETE, name="colour").applied
    assert shop.get(key) is None


@pytest.mark.parametrize(
    ("old", "new"), [(None, 5), (500, 1000), (-(2**63), 2**63 - 1), (2**63 - 1, -(2**63))]
)
def test_an_integer_sets_a_counter_and_keeps_the_expiry_time(shop, key, old, new):
    if old is not None:
        shop.add(key, old, ttl=1000)
    before = shop.get(key)
    shop.modify(key, lambda found: new)
    assert (shop.get(key).value, shop.get(key).expires_at) == (new, before and before.expires_at)
    shop.modify(key, lambda found: new, ttl=2000)
    assert shop.get(key).ttl.total_seconds() > 1000


def test_the_kind_of_a_value_cannot_change(shop, key):
    position = shop.transaction().add(key, 5).put(key, "red", name="colour").commit().position
    for name, result in (("", "10"), ("colour", 1)):
        with pytest.raises(OperationFailed, match="WRONG_KIND"):
            shop.modify(key, lambda found, result=result: result, name=name)
    assert shop.get(key).position == position


def test_concurrent_calls_of_one_client_take_turns(cluster, key):
    async def main():
        async with AsyncClient(cluster.nodes, timeout=60) as client:
            shop = client.namespace("shop")
            await asyncio.gather(*(shop.modify(key, increment) for _ in range(60)))
            return (await shop.get(key)).value

    def increment(found):
        runs.append(found)
        return found.value + 1 if found else 1

    runs = []
    assert asyncio.run(main()) == 60
    assert len(runs) <= 180


@pytest.mark.parametrize("result", [None, True, 1.5])
def test_any_other_result_is_an_error(shop, key, result):
    with pytest.raises(TypeError, match="KEEP or DELETE"):
        shop.modify(key, lambda found: result)


def test_the_function_runs_again_after_a_concurrent_write_but_not_after_a_lost_response(
    cluster, connect, proxy, wait, key
):
    def function(found):
        if found is None:
            other.namespace("shop").put(key, "a")
        return (found.value if found else b"") + b"b"

    shop = connect(proxy.address, direct_routing=False).namespace("shop")
    proxy.scripted_type = ExecuteRequest
    proxy.script.extend([proxy.default, lose_response, error("UNAUTHENTICATED")])
    with Client(cluster.nodes, timeout=30) as other, pytest.raises(OutcomeUnknown) as raised:
        shop.modify(key, function)
    assert wait(raised.value.retry()).duplicate
    assert shop.get(key).value == b"ab"
