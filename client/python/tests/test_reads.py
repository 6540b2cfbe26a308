"""Times to live, reads across shards and expiry events on the wire, against scripted nodes."""

from datetime import datetime, timedelta, timezone

import grpc
import pytest
from fake_node import error, hang, respond

from understudy_client import Cursor, OperationFailed, Refused
from understudy_client._generated import objects_pb2 as wire
from understudy_client._generated.request_log_pb2 import FollowResponse


@pytest.fixture
def shop(node, connect):
    return connect(node.address).namespace("shop")


def unknown_method(context, run):
    context.abort(grpc.StatusCode.UNIMPLEMENTED, "")


@pytest.mark.parametrize("ttl", [0, -1, 0.0009, timedelta(microseconds=999), float("nan"), 1e10, True, "5"])
def test_an_invalid_ttl_sends_nothing(node, shop, ttl):
    for method, argument in [("put", "v"), ("add", 1), ("update", lambda old: "v")]:
        with pytest.raises((TypeError, ValueError), match="ttl must"):
            getattr(shop, method)("k", argument, ttl=ttl)
    with pytest.raises((TypeError, ValueError), match="ttl must"):
        shop.expire("k", ttl)
    with pytest.raises(TypeError, match="ttl must"):
        shop.expire("k", None)
    assert node.requests == []


def test_a_ttl_is_an_operation_without_a_result(node, shop):
    results = [{"existed": False}, {"existed": True}, {"counter": 5}, {"existed": True}]
    node.script.append(respond(wire.ExecuteResponse(outcome={"status": 1, "results": results})))
    failed = {"status": "STATUS_FAILED", "failed": 1, "failed_index": 2}
    node.script.append(respond(wire.ExecuteResponse(outcome=failed)))
    transaction = shop.transaction().put("a", "v", ttl=0.0011).add("b", 5, ttl=timedelta(minutes=1))
    assert transaction.commit().results == (False, 5)
    expiries = [
        (op.expire.key, op.expire.after_ms, op.expire.only_if_unset) for op in node.requests[0].ops[1::2]
    ]
    assert expiries == [(b"a", 2, False), (b"b", 60_000, True)]
    with pytest.raises(OperationFailed, match="operation 1 failed"):
        transaction.commit()


def test_get_many_splits_a_large_response_and_reads_old_nodes(node, shop):
    stored = {"object": {"key": b"a", "expires_at_ms": 1000, "ttl_ms": 0}}
    node.script.append(error("TOO_LARGE", "INVALID_ARGUMENT"))
    node.script.extend(respond(wire.ReadManyResponse(objects=[found])) for found in (stored, {}))
    first, second, third = shop.get_many(["a", "b", "a"])
    assert (first.ttl, second, third) == (timedelta(0), None, first)
    assert first.expires_at == datetime(1970, 1, 1, 0, 0, 1, tzinfo=timezone.utc)
    node.script.append(unknown_method)
    assert shop.get_many(["a"]) == [None]
    assert [type(request) for request in node.requests[3:]] == [wire.ReadManyRequest, wire.ReadRequest]


def test_count_adds_up_its_pages(node, shop):
    node.script.extend(
        [respond(wire.CountResponse(count=3, page_token=b"t")), respond(wire.CountResponse(count=4))]
    )
    assert shop.count("p") == 7
    assert [request.page_token for request in node.requests] == [b"", b"t"]


def test_an_old_node_refuses_counts_and_reverse_scans(node, shop):
    node.script.extend([unknown_method, respond(wire.ScanResponse(objects=[{"key": b"a"}]))])
    with pytest.raises(Refused, match="UNIMPLEMENTED"):
        shop.count()
    with pytest.raises(Refused, match="UNIMPLEMENTED"):
        next(shop.scan(reverse=True))


def test_a_follower_reports_renewals_merges_and_expiries(node, shop):
    changes = [
        ("KIND_REQUEST", {}),
        ("KIND_REQUEST", {"old_expires_at_ms": 1000, "expires_at_ms": 2000}),
        ("KIND_MERGED", {"components": [{"added": 1}]}),
        ("KIND_EXPIRED", {"components": [{"old": {"counter": 1}}], "old_expires_at_ms": 2000}),
    ]
    records = [
        {"pair": {"epoch": 1, "version": version}, "kind": kind, "changes": [{"key": b"k", **change}]}
        for version, (kind, change) in enumerate(changes, 1)
    ]
    node.script.append([FollowResponse(records=records), hang])
    events = shop.follow(Cursor.parse("7/0:1.0"))
    renewal, merge, expiry = (next(events) for _ in range(3))
    assert (renewal.objects[0].components, renewal.objects[0].expires_at.timestamp()) == ((), 2)
    assert [(event.merged, event.expired) for event in (merge, expiry)] == [(True, False), (False, True)]
