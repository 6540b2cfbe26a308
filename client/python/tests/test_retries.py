"""Request ids, retries and error classes, against scripted nodes."""

import asyncio
import pickle
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake_node import CLUSTER_ID, error, hang, lose_response, respond

import understudy_client as understudy
from understudy_client import _sessions
from understudy_client._generated.objects_pb2 import ExecuteRequest, ExecuteResponse

ABOUT_CONTENT = ["FIELD_INVALID", "TOO_LARGE", "CROSS_SHARD", "REQUEST_ID_REUSED"]
ABOUT_ATTEMPT = [
    *("NAMESPACE_UNKNOWN", "NOT_FOUND", "ALREADY_EXISTS", "UNAUTHENTICATED", "PERMISSION_DENIED"),
    *("NOT_ALLOWED", "FORKED", "COMPACTED"),
]
TEMPORARY = [
    *("NOT_PRIMARY", "STALE_EPOCH", "NOT_LEADER", "NO_LEASE", "STARTING", "STOPPING", "OVERLOADED"),
    *("COPY_BEHIND", "AWAITS_CONSENT", "IN_SYNC_TOO_FEW", "NO_MANAGER", "NO_PRIMARY", "PEER_UNREACHABLE"),
    *("DEADLINE_PASSED", "INTERNAL", "STORAGE_FULL", "STORAGE_FAILED", "STORAGE_CORRUPT"),
]
DENIED = error("PERMISSION_DENIED", "PERMISSION_DENIED")


@pytest.fixture
def shop(node, connect):
    return connect(node.address).namespace("shop")


def ids(node):
    return [(request.request_id.client_id, request.request_id.sequence) for request in node.requests]


def test_a_final_reason_stops_whatever_its_status(node, shop):
    for reason in ABOUT_CONTENT + ABOUT_ATTEMPT:
        node.requests.clear()
        node.script.append(error(reason, "UNAVAILABLE"))
        with pytest.raises(understudy.Refused) as raised:
            shop.add("k", 1)
        assert (raised.value.reason, len(node.requests)) == (reason, 1)

        node.script.extend([lose_response, error(reason)])
        with pytest.raises(understudy.Refused if reason in ABOUT_CONTENT else understudy.OutcomeUnknown):
            shop.add("k", 1)
        assert len(node.requests) == 3, reason


def test_a_temporary_reason_is_retried_under_the_same_id(node, shop):
    for reason in TEMPORARY:
        node.requests.clear()
        node.script.extend([error(reason, "FAILED_PRECONDITION"), error(reason, applied="unknown")])
        assert shop.add("k", 1) == 1
        assert ids(node) == ids(node)[:1] * 3, reason


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ([error("NEWER_REASON", "FAILED_PRECONDITION")], understudy.Refused),
        ([error("NEWER_REASON"), DENIED], understudy.Refused),
        ([error("NEWER_REASON", applied="unknown"), DENIED], understudy.OutcomeUnknown),
        ([error("FIELD_INVALID", domain="proxy"), DENIED], understudy.OutcomeUnknown),
        ([error("NOT_ALLOWED", applied="unknown")], understudy.OutcomeUnknown),
        ([error("TOO_LARGE", applied="unknown", attempt="refused")], understudy.Refused),
        ([lose_response, error("TOO_LARGE", attempt="refused")], understudy.OutcomeUnknown),
        ([error("NO_MANAGER", lasting="true")], understudy.Unavailable),
        ([lose_response, error("NO_MANAGER", lasting="true")], understudy.OutcomeUnknown),
        ([error("UNIMPLEMENTED", "UNIMPLEMENTED")], understudy.Refused),
        ([error("CLIENT_ID_REFUSED")] * 2, understudy.Refused),
        ([error("REQUEST_EXPIRED", applied="unknown")], understudy.OutcomeExpired),
        ([respond(ExecuteResponse(conflict=True, outcome={"status": 1}))], understudy.InConflict),
        ([respond(ExecuteResponse(outcome={"status": 99}))], understudy.OutcomeUnknown),
    ],
)
def test_the_error_class_describes_all_attempts(node, shop, script, expected):
    node.script.extend(script)
    with pytest.raises(understudy.UnderstudyError) as raised:
        shop.add("k", 1)
    assert (type(raised.value), len(node.requests)) == (expected, len(script))


def test_a_timeout_is_unknown_only_for_a_write_that_may_have_run(node, connect):
    shop = connect(node.address, timeout=0.1).namespace("shop")
    node.default = lose_response
    with pytest.raises(understudy.Unavailable):
        shop.get("k")
    with pytest.raises(understudy.OutcomeUnknown):
        shop.put("k", "v")


def test_a_refused_connection_is_unknown(connect):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        shop = connect(f"127.0.0.1:{unused.getsockname()[1]}", timeout=0.1).namespace("shop")
        with pytest.raises(understudy.OutcomeUnknown):
            shop.put("k", "v")


def test_clients_start_at_random_endpoints(node, other_node, connect):
    for _ in range(60):
        connect([node.address, other_node.address]).namespace("shop").get("k")
        if node.requests and other_node.requests:
            return
    pytest.fail("all clients started at the same endpoint")


def test_a_frozen_node_is_left_for_the_next_one(node, other_node, connect):
    node.script = other_node.script
    node.script.append(hang)
    shop = connect([node.address, other_node.address], attempt_timeout=0.2).namespace("shop")
    assert shop.add("k", 1) == 1
    assert other_node.requests
    assert len(set(ids(node) + ids(other_node))) == 1


def test_the_next_call_leaves_a_node_without_managers(node, other_node, connect):
    node.script = other_node.script
    node.script.append(error("NO_MANAGER", lasting="true"))
    shop = connect([node.address, other_node.address]).namespace("shop")
    with pytest.raises(understudy.Unavailable):
        shop.add("k", 1)
    assert shop.add("k", 1) == 1
    assert (len(node.requests), len(other_node.requests)) == (1, 1)


def test_a_frozen_node_does_not_hide_the_reason_of_another(node, other_node, connect):
    node.script = other_node.script
    node.script.append(error("IN_SYNC_TOO_FEW"))
    node.default = other_node.default = hang
    shop = connect([node.address, other_node.address], timeout=1).namespace("shop")
    with pytest.raises(understudy.OutcomeUnknown, match="IN_SYNC_TOO_FEW"):
        shop.add("k", 1)


def test_a_keyed_write_has_no_session_and_may_have_run_elsewhere(node, shop):
    node.script.append(DENIED)
    with pytest.raises(understudy.OutcomeUnknown):
        shop.put("k", "v", idempotency_key="order-1")
    assert node.requests[0].idempotency_key == b"order-1"
    assert not node.requests[0].HasField("request_id")


def test_answered_upto_waits_for_an_unknown_outcome(node, shop, wait):
    node.script.extend([DENIED, lose_response, DENIED])
    with pytest.raises(understudy.Refused):
        shop.add("k", 1)
    with pytest.raises(understudy.OutcomeUnknown) as raised:
        shop.add("k", 1)
    shop.add("k", 1)
    assert wait(raised.value.retry()) == wait(raised.value.retry()) == 1
    shop.add("k", 1)
    sent = [(request.request_id.sequence, request.answered_upto) for request in node.requests]
    assert sent == [(1, 0), (2, 1), (2, 1), (3, 1), (2, 1), (4, 3)]
    assert pickle.loads(pickle.dumps(raised.value)).request_id == raised.value.request_id


@pytest.mark.parametrize("delayed", ["write", "read"])
def test_concurrent_retries_apply_an_update_once(node, delayed):
    failed = respond(ExecuteResponse(outcome={"status": 2}))
    arrived, resume = threading.Event(), threading.Event()

    def delay(context, run):
        arrived.set()
        resume.wait(60)
        return failed(context, run) if delayed == "write" else run()

    node.script.extend([node.default, lose_response, DENIED])
    node.script.extend([delay, failed] if delayed == "write" else [failed, delay])
    client = understudy.Client(node.address, timeout=60, attempt_timeout=60)
    with client, ThreadPoolExecutor() as threads:
        shop = client.namespace("shop")
        with pytest.raises(understudy.OutcomeUnknown) as raised:
            shop.update("k", lambda old: "v")
        slower = threads.submit(raised.value.retry)
        assert arrived.wait(60)
        assert raised.value.retry() == b"v"
        resume.set()
        assert slower.result() == b"v"
        writes = [request for request in node.requests if isinstance(request, ExecuteRequest)]
        assert {write.request_id.sequence for write in writes} == {1, 2}
        # A write that was prepared but not sent leaves no open id.
        shop.add("k", 1)
        assert node.requests[-1].answered_upto == node.requests[-1].request_id.sequence - 1


def test_an_unknown_write_inside_an_updater_is_not_the_outcome_of_the_update(node, shop):
    node.script.extend([node.default, lose_response, DENIED])
    with understudy.Client(node.address, timeout=30) as inner:
        with pytest.raises(understudy.UpdaterFailed) as raised:
            shop.update("k", lambda old: str(inner.namespace("shop").add("n", 1)))
        assert raised.value.__cause__.retry() == 1


def test_a_cancelled_write_stays_open(node):
    async def main():
        async with understudy.AsyncClient(node.address, attempt_timeout=10) as client:
            node.script.append(hang)
            task = asyncio.create_task(client.namespace("shop").add("k", 1))
            await asyncio.to_thread(node.called.wait)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            await client.namespace("shop").add("k", 1)

    asyncio.run(main())
    assert (node.requests[-1].request_id.sequence, node.requests[-1].answered_upto) == (2, 0)


def test_an_async_client_works_in_successive_event_loops(node):
    shop = understudy.AsyncClient(node.address).namespace("shop")
    assert [asyncio.run(shop.add("k", 1)) for _ in range(3)] == [1, 1, 1]


def test_a_refused_id_is_replaced_only_if_the_write_cannot_have_run(node, shop):
    refused = error("CLIENT_ID_REFUSED", applied="unknown", attempt="refused", table_time_ms=str(2**44))
    node.script.append(refused)
    shop.add("k", 1)
    assert int.from_bytes(ids(node)[1][0][:6], "big") >= 2**44 - 1

    node.script.extend([lose_response, refused])
    with pytest.raises(understudy.OutcomeExpired):
        shop.add("k", 1)
    shop.add("k", 1)
    assert ids(node)[2] == ids(node)[3]
    assert ids(node)[4][0] != ids(node)[3][0]


def test_a_session_is_replaced_when_idle_or_far_ahead_of_an_open_request(monkeypatch):
    sessions = _sessions.Sessions()
    first = sessions.take()
    for _ in range(_sessions.OPEN_DISTANCE_MAX - 1):
        sessions.release(later := sessions.take())
    assert (later.session is first.session, later.answered_upto) == (True, 0)
    second = sessions.take()
    assert second.session is not first.session
    future = time.time() + _sessions.IDLE_SECONDS_MAX + 1
    monkeypatch.setattr("understudy_client._clock.wall", lambda: future)
    assert sessions.take().session is not second.session


def test_the_cluster_id_is_pinned_and_a_mismatch_is_retried(node, shop):
    shop.get("k")
    node.script.append(error("PEER_UNREACHABLE", trailers=[("understudy-mismatch", "cluster")]))
    shop.get("k")
    assert [headers.get("understudy-cluster-id") for headers in node.headers] == [None, *[CLUSTER_ID] * 2]


def test_a_closed_client_sends_nothing(node, connect):
    client = connect(node.address)
    client.close()
    with pytest.raises(understudy.NotApplied, match="closed"):
        client.namespace("shop").put("k", "v")
    assert not node.requests


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda shop: shop.put("k", 5), TypeError),
        (lambda shop: shop.add("k", 1.5), TypeError),
        (lambda shop: shop.add("k", 2**63), ValueError),
        (lambda shop: shop.get_many("key"), TypeError),
        (lambda shop: shop.put("k", "v", idempotency_key=""), ValueError),
        (lambda shop: shop.put("k", "v", idempotency_key="x" * 256), ValueError),
        (lambda shop: shop.put("k", bytes(6 * 2**20)), understudy.Refused),
        (lambda shop: next(shop.follow("0:1.1")), TypeError),
        (lambda shop: next(shop.follow(shards=[1])), ValueError),
    ],
)
def test_bad_arguments_are_not_sent(node, shop, call, expected):
    with pytest.raises(expected):
        call(shop)
    assert not node.requests


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"endpoints": []}, "at least one"),
        ({"endpoints": "127.0.0.1"}, "HOST:PORT"),
        ({"endpoints": "https://127.0.0.1:1"}, "needs tls"),
        ({"token": "secret"}, "only sent over TLS"),
        ({"timeout": 0}, "more than 0"),
        ({"cluster_id": "x"}, "UUID"),
        ({"tls": understudy.Tls(__file__, cert=__file__)}, "both cert and key"),
        ({"tls": understudy.Tls(__file__)}, "not a PEM"),
    ],
)
def test_bad_settings_are_refused(options, message):
    with pytest.raises(ValueError, match=message):
        understudy.Client(**{"endpoints": "127.0.0.1:1", **options})
