"""Watches and followers through broken streams, orphaned records and compaction, against scripted nodes."""

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake_node import error, hang, lose_response

from understudy_client import AsyncClient, Change, Client, Cursor, Gap, Refused, Unavailable, Undo
from understudy_client._generated.objects_pb2 import WatchResponse
from understudy_client._generated.request_log_pb2 import FollowResponse
from understudy_client._generated.types_pb2 import Pair

CHANGES = [{"key": b"k", "components": [{"new": {"data": b"v"}}]}]


@pytest.fixture
def shop(node, connect):
    return connect(node.address).namespace("shop")


def pair(epoch, version):
    return Pair(epoch=epoch, version=version)


def record(epoch, version, kind="KIND_REQUEST"):
    return FollowResponse(records=[{"pair": pair(epoch, version), "kind": kind, "changes": CHANGES}])


def test_a_follower_resumes_and_skips_repeated_and_ineffective_records(node, shop):
    node.script.append([record(1, 1), record(1, 2, "KIND_CONFLICT"), lose_response])
    node.script.append([record(1, 1), FollowResponse(through=pair(1, 7))])
    node.script.append([record(1, 8), hang])
    events = shop.follow()
    assert [next(events).position for _ in range(2)] == [(1, 1), (1, 8)]
    assert [request.after.version for request in node.requests] == [0, 2, 7]


def test_a_stored_cursor_finds_the_divergence_point(node, shop):
    node.script.append([record(1, 10), record(3, 11), hang])
    events = shop.follow()
    stored = str([next(events) for _ in range(2)][-1].cursor)
    # The follower never saw epoch 2, which began after 1.8.
    node.script.extend([error("FORKED", cut="2.20"), error("FORKED", cut="1.8"), [record(2, 9), hang]])
    events = shop.follow(Cursor.parse(stored))
    first, second, third = (next(events) for _ in range(3))
    assert [(type(event), event.after) for event in (first, second)] == [(Undo, (1, 10)), (Undo, (1, 8))]
    assert (third.position, str(third.cursor)) == ((2, 9), "7/0:0.0,1.8,2.9")


def test_a_follower_reports_a_gap_if_it_cannot_resume(node, shop):
    node.script.extend([error("FORKED", cut="2.5"), error("COMPACTED", first="40"), [record(4, 40), hang]])
    events = shop.follow(Cursor.parse("7/0:3.9"))
    assert [type(next(events)) for _ in range(3)] == [Gap, Gap, Change]
    assert [request.from_version for request in node.requests] == [0, 1, 40]


@pytest.mark.parametrize(("start", "cut", "expected"), [("3.9", 8, Gap), ("3.9", 9, Undo), ("0.9", 8, Gap)])
def test_an_undo_never_reaches_before_the_start(node, shop, start, cut, expected):
    node.script.extend([[record(3, 10), hang], error("FORKED", cut=f"3.{cut}")])
    events = shop.follow(Cursor.parse(f"7/0:{start}"))
    stored = str(next(events).cursor)
    assert type(next(shop.follow(Cursor.parse(stored)))) is expected


@pytest.mark.parametrize("method", ["watch", "follow"])
@pytest.mark.parametrize("failure", [None, lose_response, error("FORKED", cut="1.1")])
def test_a_cursor_is_refused_in_a_recreated_namespace(node, shop, method, failure):
    def recreate(context, run):
        node.namespace_id = 8
        failure(context, run)

    change = WatchResponse(change={"pair": pair(1, 5), "changes": CHANGES})
    node.default = [change if method == "watch" else record(1, 5), hang]
    if failure is None:
        node.namespace_id = 8
    else:
        node.script.append(recreate)
    with pytest.raises(Refused):
        next(getattr(shop, method)(cursor=Cursor.parse("7/0:1.1,1.2")))
    assert len(node.requests) == (0 if failure is None else 1)


def test_a_watch_resumes_after_progress_and_gaps(node, shop):
    node.script.append([WatchResponse(progress={"positions": {0: pair(1, 9)}}), lose_response])
    node.script.append([WatchResponse(gap={"first": pair(1, 4)}), error("STOPPING")])
    node.script.append([WatchResponse(change={"pair": pair(2, 5), "changes": CHANGES}), hang])
    events = shop.watch("", Cursor.parse("7/0:1.2"))
    assert [type(next(events)) for _ in range(2)] == [Gap, Change]
    assert [request.after[0].version for request in node.requests] == [2, 9, 4]


def test_a_stream_fails_if_it_is_refused_or_stays_broken(node, connect):
    client = connect(node.address)
    node.script.append(error("PERMISSION_DENIED"))
    with pytest.raises(Refused):
        next(client.namespace("shop").follow())
    node.default = error("NO_PRIMARY")
    with pytest.raises(Unavailable):
        next(client.namespace("shop", timeout=0.2).follow())


def test_close_ends_a_blocked_follower(node):
    node.default = hang
    with ThreadPoolExecutor() as threads, Client(node.address) as client:
        events = threads.submit(list, client.namespace("shop").follow())
        assert node.called.wait(60)
    assert events.result() == []


def test_close_ends_a_waiting_async_follower(node):
    async def main():
        async with AsyncClient(node.address) as client:
            event = asyncio.ensure_future(anext(client.namespace("shop").follow(), "end"))
            await asyncio.to_thread(node.called.wait)
        assert await asyncio.wait_for(event, 60) == "end"

    node.default = hang
    asyncio.run(main())


def test_a_program_exits_with_an_open_follower(node):
    node.script.append([record(1, 1), hang])
    program = (
        f"import understudy_client as u; e = u.Client('{node.address}').namespace('s').follow(); next(e)"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=20)


@pytest.mark.parametrize(
    "text", ["", "0:1.2", "7/1.2", "7/0:", "7/0:1.2;", "7/0:-1.2", "7/0:" + "9" * 20 + ".1"]
)
def test_a_malformed_cursor_is_refused(text):
    with pytest.raises(ValueError, match="not a cursor"):
        Cursor.parse(text)


@pytest.mark.parametrize("stream", ["follow", "watch", "mirror"])
def test_a_stream_refuses_an_empty_namespace_name(node, connect, stream):
    node.script.append(error("PERMISSION_DENIED", "PERMISSION_DENIED"))
    with pytest.raises(Refused, match="namespace is empty") as refused:
        next(getattr(connect(node.address).namespace(""), stream)())
    assert refused.value.reason == "FIELD_INVALID"
