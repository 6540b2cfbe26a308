"""Transactions and reads across shards on the wire, against scripted nodes."""

import time
import uuid

import pytest
from fake_node import error, hang, respond
from routing_support import advertise, eventually

from understudy_client import Cursor, Refused, _routes
from understudy_client._generated import objects_pb2 as wire
from understudy_client._generated.request_log_pb2 import FollowResponse

CLIENT_ID = uuid.UUID("5a1f27c0-93b1-7f6e-8d0e-2f6b1c9a7e44")


@pytest.fixture
def shop(node, connect):
    return connect(node.address).namespace("shop")


def test_a_transaction_goes_to_the_primary_of_its_smallest_key(node, other_node, shop, monkeypatch):
    monkeypatch.setattr(_routes, "PAUSE_FIRST", 0.01)
    # The keys `a` and `d` are in the first shard, and `c` is in the second.
    advertise(node, node, other_node)

    def goes_to_second(transaction):
        other_node.requests.clear()
        transaction.commit()
        return bool(other_node.requests)

    eventually(lambda: goes_to_second(shop.transaction().add("d", 1).add("c", 1)))
    eventually(lambda: goes_to_second(shop.transaction().add("d", 1).if_absent("c")))
    assert not goes_to_second(shop.transaction().add("c", 1).if_absent("a"))


def test_get_many_is_not_split_once_the_namespace_has_transactions(node, shop):
    keys = [f"k{number}" for number in range(1001)]
    node.script.extend(respond(wire.ReadManyResponse(objects=[{}] * count)) for count in (1000, 1))
    assert shop.get_many(keys) == [None] * 1001
    node.transactions = True
    time.sleep(1.1)
    node.requests.clear()
    with pytest.raises(Refused, match="at most 1000 keys"):
        shop.get_many(keys)
    node.script.append(error("TOO_LARGE", "INVALID_ARGUMENT"))
    with pytest.raises(Refused, match="TOO_LARGE"):
        shop.get_many(["a", "c"])
    assert [request.keys for request in node.requests] == [[b"a", b"c"]]


def test_get_many_stays_one_read_if_an_endpoint_is_a_manager(node, shop):
    advertise(node, node, node)
    node.transactions = True
    node.script.append(error("UNIMPLEMENTED", "UNIMPLEMENTED"))
    node.script.append(respond(wire.ReadResponse(objects=[{}, {}])))
    assert shop.get_many(["c", "a"]) == [None, None]
    assert [request.keys for request in node.requests] == [[b"c", b"a"]] * 2


@pytest.mark.parametrize("method", ["watch", "follow"])
def test_the_parts_of_a_transaction_are_marked(node, shop, method):
    changes = [
        {
            "pair": {"epoch": 1, "version": version},
            "request_id": {"client_id": CLIENT_ID.bytes, "sequence": 9},
            "changes": [{"key": b"k", "components": [{"added": 1}]}],
            "across_shards": version == 1,
            "parts": 3 if version == 1 else None,
        }
        for version in (1, 2)
    ]
    watched = [wire.WatchResponse(change=change) for change in changes]
    node.script.append([*(watched if method == "watch" else [FollowResponse(records=changes)]), hang])
    events = getattr(shop, method)(cursor=Cursor.parse("7/0:1.0"))
    marks = [
        (event.across_shards, event.transaction_id, event.parts) for event in (next(events), next(events))
    ]
    assert marks == [(True, f"{CLIENT_ID}:9", 3), (False, None, None)]


@pytest.mark.parametrize(("all_parts", "first_version"), [(True, 2), (False, 3)])
def test_a_follower_can_get_applied_parts_without_changes(node, shop, all_parts, first_version):
    part = {"request_id": {"client_id": CLIENT_ID.bytes, "sequence": 9}, "across_shards": True}
    records = [
        {"pair": {"epoch": 1, "version": 1}, "outcome": {"status": "STATUS_CONDITION_FAILED"}, **part},
        {"pair": {"epoch": 1, "version": 2}, "outcome": {"status": "STATUS_APPLIED"}, **part},
        {"pair": {"epoch": 1, "version": 3}, "changes": [{"key": b"k", "components": [{"added": 1}]}]},
    ]
    node.script.append([FollowResponse(records=records), hang])
    events = shop.follow(Cursor.parse("7/0:1.0"), all_parts=all_parts)
    assert next(events).position.version == first_version
