"""Mirrors and progress events, against a real cluster and against scripted nodes."""

import random
import time

import pytest
from fake_node import error, hang, lose_response, respond
from test_streams import pair

from understudy_client import (
    Change,
    Client,
    Cursor,
    Gap,
    Loaded,
    OperationFailed,
    Page,
    Progress,
    Refused,
    Reset,
    Unavailable,
    apply_event,
)
from understudy_client._generated.objects_pb2 import ScanResponse, WatchResponse
from understudy_client._generated.request_log_pb2 import FollowResponse
from understudy_client._sharding import shard_of

MIRROR = "mirror/7/00000000/"


@pytest.fixture
def fake(node, connect):
    return connect(node.address).namespace("shop")


def page(position, *keys, more=True):
    objects = [{"key": key, "components": [{"value": {"counter": 1}}]} for key in keys]
    token = b"t" if more else b""
    return respond(ScanResponse(objects=objects, page_token=token, tokens={0: pair(*position)}))


def adds(position, *keys, kind="KIND_REQUEST"):
    changes = [{"key": key, "components": [{"added": 1}]} for key in keys]
    return FollowResponse(records=[{"pair": pair(*position), "kind": kind, "changes": changes}])


def take(events, count):
    """Returns the type and the cursor's entries of each event, and the values of the resulting copy."""
    copy, seen = {}, []
    for _ in range(count):
        apply_event(copy, event := next(events))
        assert Cursor.parse(str(event.cursor)) == event.cursor
        seen.append((type(event), str(event.cursor).removeprefix(MIRROR)))
    return seen, {key: stored.value for key, stored in copy.items()}


def write_randomly(shop, keys, rng):
    transaction = shop.transaction()
    for _ in range(rng.randint(1, 4)):
        key, name, ttl = rng.choice(keys), rng.choice(["", "a"]), rng.choice([None, 1000])
        method, arguments, options = rng.choice(
            [
                ("put", ["v"], {"ttl": ttl}),
                ("put", [""], {"name": name, "ttl": ttl}),
                ("delete", [], {"name": rng.choice([None, name])}),
                ("add", [rng.choice([0, 3, -(2**62), 2**62])], {"name": "n", "ttl": ttl}),
                ("append", ["xy"], {"name": name}),
                ("expire", [rng.choice([0.001, 2000])], {}),
                ("persist", [], {}),
                ("get", [], {}),
            ]
        )
        getattr(transaction, method)(key, *arguments, **options)
    try:
        transaction.commit()
    except OperationFailed as failure:
        assert failure.reason == "OVERFLOW"  # noqa: PT017


def test_a_copy_equals_a_scan_after_random_writes_and_resumptions(cluster, connect, key, monkeypatch):
    monkeypatch.setattr("understudy_client._reads.PAGE_OBJECTS", 3)
    rng, keys = random.Random(key), [f"k/{number}" for number in range(40)]
    with Client(cluster.nodes, timeout=30) as client:
        writer = client.create_namespace(key[1:-1], mode="in_sync", shards=3, transactions=True)
        for _ in range(60):
            write_randomly(writer, [*keys, "other"], rng)
        shop = connect(cluster.nodes).namespace(key[1:-1])
        copy, events = {}, shop.mirror("k/")
        while not isinstance(event := next(events), Loaded):
            apply_event(copy, event)
            if isinstance(event, Page):
                for _ in range(5):
                    write_randomly(writer, keys, rng)
            if rng.random() < 0.2:
                events = shop.mirror("k/", Cursor.parse(str(event.cursor)))
        for _ in range(100):
            write_randomly(writer, keys, rng)
        # The copy may pass `end` in one shard while it catches up in another, so nothing may expire later.
        while any(stored.ttl is not None and stored.ttl.total_seconds() < 1 for stored in writer.scan("k/")):
            time.sleep(0.01)
        end, expected = writer.cursor(), {stored.key: stored for stored in writer.scan("k/")}
        while any(event.cursor.position(shard) < end.position(shard) for shard in range(3)):
            apply_event(copy, event := next(events))
        assert copy == expected
        client.delete_namespace(key[1:-1])


def test_loaded_keys_catch_up_before_the_next_page(node, fake):
    log = [adds((1, 3), b"a", b"c"), adds((1, 4), b"a", kind="KIND_CONFLICT"), adds((1, 6), b"a"), hang]
    node.script.extend([page((1, 2), b"a"), page((1, 5), b"c", more=False), log])
    node.script.append([WatchResponse(progress={"positions": {0: pair(1, n)}}) for n in (5, 9)] + [hang])
    assert take(fake.mirror(), 5) == (
        [
            (Page, "0:1.2:61:74"),
            (Change, "0:1.3:61:74"),
            (Page, "0:1.5"),
            (Loaded, "0:1.5"),
            (Progress, "0:1.9"),
        ],
        {b"a": 2, b"c": 1},
    )
    assert (node.requests[2].after, node.requests[3].after[0]) == (pair(1, 2), pair(1, 5))


@pytest.mark.parametrize("broken", [[], lose_response])
def test_a_page_beyond_the_log_is_scanned_again(node, fake, broken):
    node.script.extend([page((1, 2), b"a"), page((1, 5), b"b"), broken, page((1, 2), b"c", more=False)])
    assert take(fake.mirror(), 3)[1] == {b"a": 1, b"c": 1}


@pytest.mark.parametrize("later", [adds((2, 4), b"a"), FollowResponse(through=pair(2, 4))])
def test_a_page_is_scanned_again_if_the_log_passes_it_in_a_later_epoch(node, fake, later):
    node.script.extend([page((1, 2), b"a"), page((1, 5), b"b"), [adds((1, 3), b"a"), later, hang]])
    node.script.extend([page((2, 4), b"c", more=False), [adds((2, 4), b"a"), hang]])
    assert take(fake.mirror(), 4)[1] == {b"a": 3, b"c": 1}


def test_a_load_watches_if_it_may_not_follow(node, fake):
    changes = [{"key": b"a", "components": [{"added": 1}]}]
    log = [
        WatchResponse(progress={}),
        WatchResponse(gap={"shard": 1}),
        *(WatchResponse(change={"shard": each, "pair": pair(1, 3), "changes": changes}) for each in (1, 0)),
        WatchResponse(progress={"positions": {0: pair(1, 5)}}),
        hang,
    ]
    node.script.extend([page((1, 2), b"a"), page((1, 5), b"b"), error("PERMISSION_DENIED"), log])
    node.script.extend([page((1, 6), b"c"), [WatchResponse(gap={}), hang]])
    events = fake.mirror()
    assert take(events, 3)[1] == {b"a": 2, b"b": 1}
    assert isinstance(next(events), Reset)
    assert [request.after[0] for request in node.requests[3::2]] == [pair(1, 2), pair(1, 5)]


def test_a_catch_up_without_progress_ends(node, connect):
    stalled = [FollowResponse(), lambda *call: time.sleep(0.6), FollowResponse(), adds((1, 5), b"a"), hang]
    node.script.extend([page((1, 2), b"a"), page((1, 5), b"b"), stalled, page((1, 2), b"c")])
    assert take(connect(node.address, timeout=0.5).namespace("shop").mirror(), 2)[1] == {b"a": 1, b"c": 1}


@pytest.mark.parametrize("entry", ["0:1.2", "0:1.2:61:74"])
def test_a_namespace_that_is_recreated_during_a_call_is_reported(node, fake, entry):
    def recreate(context, run):
        node.namespace_id = 8
        if entry != "0:1.2":
            error("FIELD_INVALID")(context, run)

    change = WatchResponse(change={"pair": pair(1, 3), "changes": [{"key": b"k", "expires_at_ms": 1}]})
    node.script.append([recreate, change, hang] if entry == "0:1.2" else recreate)
    events = fake.mirror("", Cursor.parse(MIRROR + entry))
    with pytest.raises(Refused, match="NAMESPACE_UNKNOWN"):
        next(event for event in events if not isinstance(event, Loaded))


def test_progress_without_a_position_does_not_begin_a_watch(node, connect):
    node.default = [WatchResponse(progress={}), error("NO_LEASE")]
    shop = connect(node.address, timeout=0.5).namespace("shop")
    with pytest.raises(Unavailable, match="NO_LEASE"):
        next(shop.watch("", Cursor.parse("7/0:1.2"), progress=True))


def test_a_log_that_stays_behind_is_an_error(node, connect):
    node.script.append(page((1, 2), b"a"))
    node.script.extend([page((1, 5), b"b"), [FollowResponse()]] * 100)
    with pytest.raises(Unavailable, match="log ends before"):
        take(connect(node.address, timeout=0.5).namespace("shop").mirror(), 2)


@pytest.mark.parametrize(
    "script",
    [
        [page((1, 1), b"b")],
        [page((2, 3), b"b"), error("FORKED", cut="1.1")],
        [page((1, 9), b"b"), error("COMPACTED", first="5")],
    ],
)
def test_a_load_starts_again_if_its_position_is_not_in_the_log(node, fake, script):
    node.script.extend([page((1, 2), b"a"), *script, page((2, 9), b"c", more=False)])
    seen, copy = take(fake.mirror(), 4)
    assert (seen[1:], copy) == ([(Reset, ""), (Page, "0:2.9"), (Loaded, "0:2.9")], {b"c": 1})
    assert node.requests[-1].page_token == b""


def test_a_gap_reloads_the_shard(node, fake):
    node.script.extend([[WatchResponse(gap={"first": pair(2, 4)}), hang], page((2, 5), more=False)])
    seen, _ = take(fake.mirror("", Cursor.parse(MIRROR + "0:1.9")), 3)
    assert seen == [(Loaded, "0:1.9"), (Reset, ""), (Loaded, "0:2.5")]


@pytest.mark.parametrize("position", [(1, 1), (1, 2)])
def test_a_recreated_namespace_is_neither_reset_nor_loaded(node, fake, position):
    node.script.extend([page((1, 2), b"a"), page(position, more=False)])
    events = fake.mirror()
    next(events)
    node.namespace_id = 8
    with pytest.raises(Refused, match="NAMESPACE_UNKNOWN"):
        next(events)


def test_a_reset_covers_only_its_shard():
    copy = {str(number).encode(): None for number in range(400)}
    apply_event(copy, Reset(1, Cursor.parse(MIRROR), 4))
    assert {shard_of(key, 4) for key in copy} == {0, 2, 3}
    with pytest.raises(TypeError, match="event of mirror"):
        apply_event(copy, Gap(1, Cursor.parse("7/")))


@pytest.mark.parametrize(
    ("method", "prefix", "text", "message"),
    [
        ("mirror", "p", MIRROR, "another prefix"),
        ("mirror", "", "7/0:1.1", "a watch or a follower"),
        ("mirror", "", MIRROR + "1:1.1", "names a shard"),
        ("watch", "", MIRROR, "belongs to a mirror"),
        ("follow", "", MIRROR, "belongs to a mirror"),
        *(("mirror", "", MIRROR + bad, "not a cursor") for bad in ["0:1.1:6:74", "0:1.1:61", "0:1.1;0:1.1"]),
    ],
)
def test_an_unsuitable_cursor_is_refused(fake, method, prefix, text, message):
    with pytest.raises(ValueError, match=message):
        next(getattr(fake, method)(prefix=prefix, cursor=Cursor.parse(text)))


def test_close_ends_a_mirror_during_its_load(node, connect):
    node.script.append(page((1, 2), b"a"))
    client = connect(node.address)
    events = client.namespace("shop").mirror()
    next(events)
    client.close()
    assert list(events) == []


def test_a_watch_reports_its_start_and_each_advance(node, fake):
    change = WatchResponse(change={"pair": pair(1, 3), "changes": [{"key": b"k", "expires_at_ms": 1}]})
    node.script.append([change, *(WatchResponse(progress={"positions": {0: pair(1, n)}}) for n in (3, 4))])
    seen, _ = take(fake.watch("", Cursor.parse("7/0:1.2"), progress=True), 3)
    assert seen == [(Progress, "7/0:1.2"), (Change, "7/0:1.2,1.3"), (Progress, "7/0:1.2,1.4")]


def test_a_follower_reports_each_advance(node, fake):
    node.script.append([FollowResponse(), adds((1, 1), b"a"), FollowResponse(through=pair(1, 7)), hang])
    seen, _ = take(fake.follow(progress=True), 2)
    assert seen == [(Change, "7/0:0.0,1.1"), (Progress, "7/0:0.0,1.7")]


def test_a_tag_needs_only_its_shard(node, fake):
    node.primaries, shard = [(1, "")] * 200, shard_of(b"{7}", 200)
    other = f"{(shard + 1) % 200}:3.3"
    node.script.append([adds((1, 1), b"{7}a"), hang])
    assert other in str(next(fake.follow(Cursor.parse(f"7/{other}"), prefix="{7}")).cursor)
    node.script.append(respond(ScanResponse(tokens={shard: pair(1, 1)})))
    node.script.append([WatchResponse(gap={"shard": each}) for each in (shard + 1, shard)] + [hang])
    assert next(fake.watch("{7}")).shard == shard
    node.script.append(respond(ScanResponse(tokens={shard: pair(1, 1)})))
    assert isinstance(next(fake.mirror("{7}")), Loaded)
    follow, start, watch, scan = node.requests
    assert (follow.shard, start.limit, list(watch.after), scan.shard) == (shard, 2, [shard], shard)


@pytest.mark.parametrize("method", ["watch", "follow", "mirror"])
def test_a_tag_sees_its_part_of_a_transaction_across_shards(cluster, connect, key, method):
    bank = connect(cluster.nodes).create_namespace(key[1:-1], mode="in_sync", shards=4, transactions=True)
    assert shard_of(b"{c}", 4) != shard_of(b"{z}", 4)
    events = getattr(bank, method)(prefix="{z}", **({} if method == "mirror" else {"progress": True}))
    if method != "follow":
        assert isinstance(next(events), Loaded if method == "mirror" else Progress)
    bank.transaction().add("{c}n", -1).add("{z}n", 1).commit()
    change = next(event for event in events if isinstance(event, Change))
    assert ([each.key for each in change.objects], change.across_shards) == ([b"{z}n"], True)
    connect(cluster.nodes).delete_namespace(key[1:-1])
