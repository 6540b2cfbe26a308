"""Locks, against a real cluster and against scripted nodes."""

import asyncio
import contextlib
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake_node import error, hang, lose_response, respond
from routing_support import eventually
from test_cluster import python

from understudy_client import AsyncClient, Client, LockLost, Refused, Unavailable
from understudy_client._generated.objects_pb2 import (
    ExecuteRequest,
    ExecuteResponse,
    ReadResponse,
    WatchResponse,
)
from understudy_client._generated.request_log_pb2 import FollowRequest, FollowResponse

TAKEN = respond(
    ExecuteResponse(outcome={"status": 2}, pair={"epoch": 1, "version": 5}, level="LEVEL_IN_SYNC")
)
MINE = b"waiter/00000000000000010000000000000005"
HELD = respond(
    ReadResponse(objects=[{"object": {"components": [{}, {"name": MINE}]}}], token={"epoch": 1, "version": 7})
)
# The responses to a waiter's first try, to its joining the queue, and to its read.
QUEUED = [TAKEN, lambda context, run: run(), HELD]
FORKS_AND_EXITS = """
import os, sys
from understudy_client import Client

shop = Client(sys.argv[1], timeout=30).namespace("shop")
lock = shop.lock(sys.argv[2], ttl=600).acquire()
if os.fork() == 0:
    os._exit(lock.held or lock.release() or shop.get(lock.key) is None)
print(os.wait()[1], lock.held)
"""


@pytest.fixture
def pause(wait):
    """Sleeps, and lets the tasks of an `AsyncClient` run meanwhile."""
    return lambda: wait(asyncio.sleep(0.01))


@pytest.fixture
def fake(node, connect):
    return connect(node.address, direct_routing=False).namespace("shop")


def operations(node):
    return [
        each.ops[0].WhichOneof("kind") if isinstance(each, ExecuteRequest) else type(each).__name__
        for each in node.requests
    ]


def test_a_lock_excludes_others_until_its_release(shop, key):
    first = shop.lock(key, ttl=600).acquire()
    stored = shop.get(key)
    assert re.fullmatch("[0-9a-f]{32}", first.owner)
    assert (stored.value.decode(), stored.position, first.held) == (first.owner, first.token, True)
    assert stored.ttl is not None
    for timeout in (0, 0.2):
        with pytest.raises(Unavailable) as raised:
            shop.lock(key, timeout=timeout).acquire()
        assert raised.value.reason == "LOCK_TIMEOUT"
    with pytest.raises(RuntimeError, match="not reentrant"):
        first.acquire()
    fenced = shop.transaction().if_value(first.key, first.owner).add(key + "n", 1)
    assert fenced.commit().applied
    assert [first.release(), first.release(), first.held, first.lost.is_set()] == [True, False, False, False]
    assert first.acquire().token > stored.position
    assert not fenced.commit().applied


def test_threads_hold_a_lock_one_after_another(cluster, key):
    def work(_):
        with shop.lock(key, ttl=60) as lock:
            tokens.append(lock.token)
            found = shop.get(key + "n")
            shop.put(key + "n", (found.value if found else b"") + b"x")

    tokens = []
    with Client(cluster.nodes, timeout=30) as client, ThreadPoolExecutor(4) as threads:
        shop = client.namespace("shop")
        list(threads.map(work, range(12)))
        assert (shop.get(key + "n").value, tokens) == (b"x" * 12, sorted(set(tokens)))


def test_waiters_of_several_clients_get_the_lock_in_order_with_few_writes(cluster, key):
    def work(number):
        with namespaces[number % 3].lock(key, ttl=60):
            order.append(number)

    order = []
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Client(cluster.nodes, timeout=30)) for _ in range(3)]
        shop, *_ = namespaces = [client.namespace("shop") for client in clients]
        threads = stack.enter_context(ThreadPoolExecutor(12))
        with shop.lock(key, ttl=60) as first:
            for number in range(12):
                threads.submit(work, number)
                eventually(lambda number=number: len(shop.get(key).components) == number + 2)
        threads.shutdown()
        writes = 0
        for event in shop.follow(prefix=key):
            writes += event.position > first.token
            if event.objects[0].expires_at is None:
                break
    assert (order, writes) == (list(range(12)), 12 * 3 + 1)


def test_a_dead_waiter_and_a_release_by_deletion_do_not_block_the_queue(cluster, key):
    with Client(cluster.nodes, timeout=30) as client, ThreadPoolExecutor(1) as threads:
        shop = client.namespace("shop")
        first = shop.lock(key, ttl=600).acquire()
        shop.put(key, "", name="waiter/" + "0" * 32)
        second = threads.submit(shop.lock(key, ttl=600, timeout=60).acquire)
        eventually(lambda: len(shop.get(key).components) == 3)
        first.release()
        assert second.result().token > first.token
        third = threads.submit(shop.lock(key, timeout=60).acquire)
        eventually(lambda: len(shop.get(key).components) == 2)
        shop.delete(key)
        assert third.result().release()
        assert shop.get(key) is None


def test_an_outage_is_not_a_lock_timeout(node, connect):
    node.default = error("NO_MANAGER", lasting="true")
    for timeout in (0, 0.2):
        with pytest.raises(Unavailable) as raised:
            connect(node.address).namespace("shop").lock("k", timeout=timeout).acquire()
        assert raised.value.reason == "NO_MANAGER"


def test_a_waiter_gets_a_lock_that_expires(shop, key):
    shop.put(key, "a dead holder", ttl=0.3)
    assert shop.lock(key, timeout=60).acquire().release()


def test_a_lock_is_renewed_and_notices_its_loss(shop, key, pause):
    lock = shop.lock(key, ttl=3).acquire()
    eventually(lambda: pause() or shop.get(key).position > lock.token)
    shop.put(key, "another owner")
    eventually(lambda: pause() or lock.lost.is_set())
    assert (lock.held, lock.release(), shop.get(key).value) == (False, False, b"another owner")


def test_a_block_fails_if_its_lock_was_lost(cluster, key):
    async def main():
        async with AsyncClient(cluster.nodes, timeout=30) as client, client.namespace("shop").lock(key):
            await client.namespace("shop").delete(key)

    with pytest.raises(LockLost):
        asyncio.run(main())
    with Client(cluster.nodes, timeout=30) as client:
        shop = client.namespace("shop")
        with pytest.raises(LockLost), shop.lock(key):
            shop.delete(key)
        with pytest.raises(KeyError), shop.lock(key):
            raise KeyError(shop.delete(key))
        with shop.lock(key) as lock:
            lock.release()


def test_a_waiter_writes_again_only_after_the_removal_of_its_key(node, fake):
    def record(key, **change):
        return FollowResponse(records=[{"changes": [{"key": key, **change}]}])

    removal = {"components": [{"old": {"data": b"owner"}}]}
    node.script.extend([*QUEUED, [record(b"k", expires_at_ms=5), record(b"k2", **removal), hang]])
    with pytest.raises(Unavailable, match="LOCK_TIMEOUT"):
        fake.lock("k", timeout=2).acquire()
    assert operations(node) == ["put", "set_component", "ReadRequest", "FollowRequest", "remove_component"]
    assert (node.requests[3].after.version, node.requests[3].key_prefix) == (7, b"k")
    assert node.requests[1].ops[0].set_component.name == MINE
    for wake in ([record(b"k", **removal), hang], error("FORKED", cut="1.1"), lose_response):
        node.script.extend([*QUEUED, wake])
        assert fake.lock("k").acquire().release()


def test_an_unknown_acquisition_keeps_its_id_and_an_unavailable_cluster_is_retried(node, fake):
    lasting = error("NO_MANAGER", lasting="true")
    node.script.extend([lasting, lose_response, lasting])
    assert fake.lock("k", ttl=600).acquire().held
    assert [request.request_id.sequence for request in node.requests] == [1, 2, 2, 2]


def test_a_refused_acquisition_is_released(node, fake):
    node.script.extend([lose_response, error("PERMISSION_DENIED")])
    with pytest.raises(Refused):
        fake.lock("k").acquire()
    assert operations(node) == ["put", "put", "remove_component"]


def test_a_cancelled_acquisition_is_released(node):
    async def main():
        async with AsyncClient(node.address, attempt_timeout=60, timeout=60) as client:
            task = asyncio.create_task(client.namespace("shop").lock("k").acquire())
            await asyncio.to_thread(node.called.wait)
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    node.script.append(hang)
    asyncio.run(main())
    put, repeated, delete = node.requests
    assert (repeated.request_id, repeated.ops) == (put.request_id, put.ops)
    assert (delete.preconditions[0].component.value.data, delete.answered_upto) == (put.ops[0].put.value, 1)


def test_a_late_acquisition_counts_only_after_a_renewal(node, fake):
    def late(context, run):
        time.sleep(1)
        return run()

    node.script.extend([late, TAKEN])
    fake.lock("k", ttl=1).acquire()
    assert operations(node)[:4] == ["put", "expire", "remove_component", "put"]


def test_a_lock_is_lost_without_responses_and_leaves_no_open_id(node, fake, pause):
    lock, accept = fake.lock("k", ttl=1).acquire(), node.default
    node.default = hang
    eventually(lambda: pause() or lock.lost.is_set())
    node.default = accept
    assert (lock.held, lock.release()) == (False, False)
    eventually(
        lambda: (
            fake.put("k", "v")
            and node.requests[-1].answered_upto + 1 == node.requests[-1].request_id.sequence
        )
    )


def test_closing_the_client_ends_the_renewal(node, connect, pause):
    client = connect(node.address)
    lock = client.namespace("shop").lock("k", ttl=600).acquire()
    client.close()
    eventually(lambda: pause() or lock.lost.is_set())
    assert not lock.held


def test_closing_the_client_loses_the_lock_during_a_renewal(node, monkeypatch):
    monkeypatch.setattr("understudy_client._background.ATTEMPT_WAIT_MAX", 0)
    monkeypatch.setattr("understudy_client._channels.Pool.drain", lambda pool: [])
    node.script.extend([node.default, hang])
    with Client(node.address, direct_routing=False) as client:
        lock = client.namespace("shop").lock("k", ttl=3).acquire()
        eventually(lambda: len(node.requests) == 2)
    assert (lock.lost.is_set(), lock.release()) == (True, False)


def test_a_lazy_namespace_is_refused(cluster, connect, key):
    client = connect(cluster.nodes)
    lazy = client.create_namespace(key[1:-1], mode="lazy", shards=1)
    lazy.put("taken", "another owner")
    for name in ("free", "taken"):
        with pytest.raises(Refused, match="mode in_sync") as raised:
            lazy.lock(name, ttl=600, timeout=5).acquire()
        assert raised.value.reason == "NOT_ALLOWED"
    assert [stored.key for stored in lazy.scan()] == [b"taken"]
    client.delete_namespace(key[1:-1])


def test_a_repeated_acquisition_is_in_sync(proxy, connect, key):
    proxy.script.append(lose_response)
    assert connect(proxy.address, direct_routing=False).namespace("shop").lock(key).acquire().release()


def test_a_waiter_watches_if_it_may_not_follow(node, fake):
    change = {"changes": [{"key": b"k", "components": [{"old": {"data": b"owner"}}]}]}
    other_shard = [WatchResponse(gap={"shard": 1}), WatchResponse(change={"shard": 1, **change})]
    node.script.extend([*QUEUED, error("PERMISSION_DENIED"), [WatchResponse(change=change), hang]])
    node.script.extend([TAKEN, HELD, [WatchResponse(gap={}), hang]])
    node.script.extend([HELD, [WatchResponse(progress={}), *other_shard, hang]])
    with pytest.raises(Unavailable, match="LOCK_TIMEOUT"):
        fake.lock("k", timeout=2).acquire()
    kinds = [type(request).__name__.removesuffix("Request") for request in node.requests]
    assert " ".join(kinds) == "Execute Execute Read Follow Watch Execute Read Watch Read Watch Execute"
    assert (node.requests[4].after[0].version, node.requests[4].prefix) == (7, b"k")


def test_a_waiter_that_is_not_woken_tries_again(node, fake, monkeypatch):
    monkeypatch.setattr("understudy_client._lock_queue.WAIT_SECONDS_MAX", 0.5)
    node.script.extend([*QUEUED, [FollowResponse(), hang]])
    assert fake.lock("k", timeout=20).acquire().held


def test_suspended_time_counts(fake, monkeypatch):
    lock, later = fake.lock("k", ttl=600).acquire(), time.time() + 600
    monkeypatch.setattr("understudy_client._clock.wall", lambda: later)
    assert (lock.held, lock.lost.is_set()) == (False, True)


def test_a_suspension_is_signalled_before_the_next_renewal(node, monkeypatch):
    with Client(node.address) as client:
        lock, later = client.namespace("shop").lock("k", ttl=600).acquire(), time.time() + 600
        monkeypatch.setattr("understudy_client._clock.wall", lambda: later)
        assert lock.lost.wait(60)


def test_a_refused_session_and_an_outage_at_the_release_are_no_errors(node, fake):
    node.script.extend([error("CLIENT_ID_REFUSED"), error("REQUEST_EXPIRED")] * 2)
    lock = fake.lock("k", ttl=600).acquire()
    node.script.append(error("NO_MANAGER", lasting="true"))
    assert lock.release()


def test_closing_the_client_ends_a_wait(node):
    node.script.extend([*QUEUED, [FollowResponse(), hang]])
    with ThreadPoolExecutor() as threads, Client(node.address) as client:
        waiter = threads.submit(client.namespace("shop").lock("k").acquire)
        eventually(lambda: any(isinstance(request, FollowRequest) for request in node.requests))
    assert "closed" in str(waiter.exception())
    eventually(lambda: not any(thread.name == "understudy-lock" for thread in threading.enumerate()))


def test_a_child_does_not_hold_the_lock_and_a_renewal_does_not_delay_the_exit(cluster, key):
    assert python(FORKS_AND_EXITS, ",".join(cluster.nodes), key) == "0 True\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"ttl": 0.09}, ValueError), ({"timeout": -1}, ValueError), ({"timeout": "1"}, TypeError)],
)
def test_bad_arguments_are_refused(fake, options, expected):
    with pytest.raises(expected):
        fake.lock("k", **options)
