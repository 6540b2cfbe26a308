"""Calls and streams across the growth of a namespace, against a real cluster and against scripted nodes."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake_node import error, hang, respond
from test_mirror import MIRROR, page
from test_streams import CHANGES, pair, record

from understudy_client import Change, Client, Cursor, Gap, Loaded, Page, Progress, Reset, apply_event
from understudy_client._generated.objects_pb2 import ScanResponse, WatchResponse
from understudy_client._sharding import shard_of

KEYS = [b"k/%d" % number for number in range(12)]


def until_changed(events, keys):
    """Returns the events up to a change of each of the keys."""
    seen, missing = [], set(keys)
    while missing:
        seen.append(event := next(events))
        missing -= {each.key for each in getattr(event, "objects", ())}
    return seen


@pytest.mark.parametrize("shards", [1, 2])
def test_calls_and_streams_continue_across_a_growth(cluster, connect, key, shards):
    name, is_grown = key[1:-1], threading.Event()
    bank = connect(cluster.nodes).create_namespace(name, mode="in_sync", shards=shards, transactions=True)
    stored = bank.cursor("k/")
    for each in KEYS:
        bank.add(each, 1)
    first = bank.put("paid", "once", idempotency_key="rent")
    streams = [bank.watch("k/", stored), bank.follow(stored, prefix="k/")]
    for events in streams:
        until_changed(events, KEYS)
    copy, mirror = {}, bank.mirror("k/")
    while not isinstance(loaded := next(mirror), Loaded):
        apply_event(copy, loaded)
    copies = [(copy, mirror), (dict(copy), bank.mirror("k/", Cursor.parse(str(loaded.cursor))))]

    def write(shop):
        for total in itertools.count(len(KEYS) + 1):
            shop.add(KEYS[total % len(KEYS)], 1)
            assert sum(each.value for each in shop.get_many(KEYS)) == total
            if is_grown.wait(0.02):
                return

    def wait_for_lock(shop):
        with shop.lock("lock", timeout=60) as lock:
            return lock.token

    with Client(cluster.nodes, timeout=30) as client, ThreadPoolExecutor() as threads:
        shop = client.namespace(name)
        with shop.lock("lock", ttl=60) as lock:
            writer, waiter = threads.submit(write, shop), threads.submit(wait_for_lock, shop)
            try:
                cluster.command("namespace", "alter", name, "--shards", "4", "--wait", "50")
            finally:
                is_grown.set()
            writer.result()
            assert shop.transaction().if_value(lock.key, lock.owner).put("fenced", "").commit().applied
        assert waiter.result() > lock.token

    again = bank.put("paid", "once", idempotency_key="rent")
    assert (again.duplicate, again.position) == (True, first.position)
    old = Cursor.parse(str(stored))
    for events in [*streams, bank.watch("k/", old), bank.follow(old, prefix="k/")]:
        gaps = (event.shard for event in events if isinstance(event, Gap))
        assert sorted(itertools.islice(gaps, 4)) == [0, 1, 2, 3]
    later = [each + b"+" for each in KEYS]
    assert {shard_of(each, 4) for each in later} == {0, 1, 2, 3}
    for each in later:
        bank.put(each, "")
    for events in streams:
        assert {type(event) for event in until_changed(events, later)} == {Change}
    expected = {each.key: each for each in bank.scan("k/")}
    for copy, events in copies:
        while not isinstance(event := next(events), Loaded):
            apply_event(copy, event)
        assert copy == expected
    connect(cluster.nodes).delete_namespace(name)


def grow(node, old=2, new=4):
    node.namespace_id, node.primaries = 8, [(1, "")] * new
    node.earlier = [{"namespace_id": 7, "shard_count": old}]


def growing(node, failure, old):
    def step(context, run):
        grow(node, old)
        failure(context, run)

    return step


@pytest.fixture
def fake(node, connect):
    return connect(node.address).namespace("shop")


def describe(events, count):
    events = itertools.islice(events, count)
    return [(type(event), getattr(event, "shard", None), str(event.cursor)) for event in events]


def test_only_the_last_gap_of_a_watch_has_the_new_cursor(node, fake):
    ends = respond(ScanResponse(tokens={shard: pair(9, 5) for shard in range(4)}))
    change = WatchResponse(change={"shard": 3, "pair": pair(9, 6), "changes": CHANGES})
    node.script.extend([growing(node, error("NO_PRIMARY"), 1), ends, [change, hang]])
    assert describe(fake.watch("", Cursor.parse("7/0:1.2"), progress=True), 6) == [
        (Progress, None, "7/0:1.2"),
        *((Gap, shard, "7/0:1.2") for shard in range(3)),
        (Gap, 3, "8/0:9.5;1:9.5;2:9.5;3:9.5"),
        (Change, 3, "8/0:9.5;1:9.5;2:9.5;3:9.5,9.6"),
    ]
    assert [request.shard_count for request in node.requests[::2]] == [1, 4]


def test_a_tag_gets_a_gap_for_its_old_and_its_new_shard(node, fake):
    grow(node, 1)
    new = shard_of(b"{c}", 4)
    node.script.extend([error("COMPACTED", first="6"), respond(ScanResponse(tokens={new: pair(9, 5)}))])
    for method, position in [(fake.follow, "0.5"), (fake.watch, "9.5")]:
        events = method(prefix="{c}", cursor=Cursor.parse("7/0:1.2"))
        assert describe(events, 2) == [(Gap, 0, "7/0:1.2"), (Gap, new, f"8/{new}:{position}")]


def test_selected_shards_keep_their_keys_after_a_restart(node, fake):
    grow(node)
    node.default = [record(9, 6), hang]
    cursor = "7/1:1.2"
    for _ in range(2):
        events = fake.follow(Cursor.parse(cursor), shards=[1])
        changes = [next(events), next(events)]
        assert {change.shard for change in changes} == {1, 3}
        cursor, node.default = str(changes[1].cursor), [record(9, 7), hang]
    with pytest.raises(ValueError, match="began with only the shards 0 to 1"):
        next(fake.follow(Cursor.parse(cursor), shards=[3]))


def test_a_mirror_starts_again_if_the_namespace_grows_during_its_load(node, fake):
    node.script.extend([page((1, 2), b"a"), growing(node, error("NO_PRIMARY"), 1), page((9, 5), b"b")])
    assert describe(fake.mirror(), 3)[1:] == [(Reset, 0, MIRROR), (Page, 0, "mirror/8/00000000/0:9.5:62:74")]
    assert [request.shard_count for request in node.requests] == [1, 1, 4]


def test_a_mirror_resumes_between_its_resets(node, fake):
    grow(node)
    first = next(fake.mirror("", Cursor.parse(MIRROR + "0:1.1;1:1.1")))
    second = next(fake.mirror("", first.cursor))
    assert all(first.covers(key) != second.covers(key) for key in KEYS)


def test_a_node_that_is_behind_does_not_end_a_follower(node, other_node, connect):
    grow(other_node, 1)
    node.default, other_node.default = error("STARTING"), [record(9, 6), hang]
    other_node.script.append(error("NO_PRIMARY"))
    shop = connect([node.address, other_node.address]).namespace("shop")
    assert next(shop.follow(Cursor.parse("8/3:9.5"), shards=[3])).position == (9, 6)
