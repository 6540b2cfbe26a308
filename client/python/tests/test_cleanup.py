"""What is left after a cancellation or `close`, and timeouts under fake clocks."""

import asyncio
import datetime
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import freezegun
import pytest
import time_machine
from fake_node import error, hang
from routing_support import eventually
from test_cluster import python

from understudy_client import AsyncClient, Client, Unavailable

LEAVES_NOTHING = """
import asyncio, contextlib, os, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from understudy_client import AsyncClient, Client, Unavailable

endpoints, silent, key, api = sys.argv[1:]
def connections():
    links = set()
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            links.add(os.readlink(f"/proc/self/fd/{fd}"))
    rows = [line.split() for name in ("tcp", "tcp6") for line in open(f"/proc/net/{name}")]
    return [row for row in rows if f"socket:[{row[9]}]" in links]
async def main():
    global client, watch
    async with AsyncClient(endpoints, timeout=30) as client, AsyncClient(silent, timeout=0.2) as other:
        shop = client.namespace("shop")
        await asyncio.gather(*(shop.add(key, 1) for _ in range(50)))
        await asyncio.gather(*(other.namespace("shop").get(key) for _ in range(5)), return_exceptions=True)
        await anext(watch := shop.watch(key, progress=True))
        await shop.lock(key + "lock").acquire()
    while len(asyncio.all_tasks()) > 1:
        await asyncio.sleep(0.01)
if api == "asyncio":
    asyncio.run(main())
else:
    with Client(endpoints, timeout=30) as client, Client(silent, timeout=0.2) as other:
        shop = client.namespace("shop")
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda _: shop.add(key, 1), range(50)))
            for _ in range(5):
                threads.submit(other.namespace("shop").get, key)
        next(watch := shop.watch(key, progress=True))
        shop.lock(key + "lock").acquire()
while connections() or threading.active_count() > 1:
    time.sleep(0.01)
"""
FORKS_AFTER_THREADS = """
import os, sys, threading
from concurrent.futures import ThreadPoolExecutor
from understudy_client import Client

shop = Client(sys.argv[1], timeout=30).namespace("shop")
def work():
    with ThreadPoolExecutor(8) as threads:
        return max(threads.map(lambda _: shop.add(sys.argv[2], 1), range(50)))
for _ in range(3):
    work()
    if os.fork() == 0:
        os._exit(work() % 100)
    assert os.wait()[1] == 0
print(work())
"""
GEVENT = """
from gevent import monkey
monkey.patch_all()
import gevent, sys
from understudy_client import Client

endpoints, key = sys.argv[1:]
with Client(endpoints, timeout=30) as client:
    shop = client.namespace("shop")
    gevent.joinall([gevent.spawn(shop.add, key + "n", 1) for _ in range(100)], raise_error=True)
    for number in range(100):
        with gevent.Timeout(number / 50_000, False):
            shop.put(key + "x", "")
    def hold():
        with shop.lock(key, ttl=600):
            gevent.sleep(600)
    greenlets = [gevent.spawn(hold) for _ in range(3)]
    while len(getattr(shop.get(key), "components", ())) < 3:
        gevent.sleep(0.01)
    for _ in range(2):
        gevent.killall(greenlets, block=False)
        gevent.sleep(0)
    gevent.joinall(greenlets)
    print(shop.get(key + "n").value, shop.get(key))
"""
CLOCKS = {
    "freezegun, past": lambda: freezegun.freeze_time("1970-01-01"),
    "freezegun, future, ticking": lambda: freezegun.freeze_time("2101-01-01", tick=True),
    "time-machine, past, ticking": lambda: time_machine.travel(datetime.date(2001, 1, 1)),
    "time-machine, future": lambda: time_machine.travel(datetime.date(2101, 1, 1), tick=False),
}


@pytest.fixture
def observer(cluster):
    with Client(cluster.nodes, timeout=30) as client:
        yield client.namespace("shop")


@pytest.fixture
def silent():
    """An address that drops connection requests, because its queue is full."""
    server = socket.create_server(("127.0.0.1", 0), backlog=0)
    with server, socket.create_connection(server.getsockname()):
        yield f"127.0.0.1:{server.getsockname()[1]}"


@pytest.mark.parametrize("api", ["asyncio", "blocking"])
def test_close_leaves_no_socket_thread_task_or_lock(cluster, silent, observer, key, api):
    python(LEAVES_NOTHING, ",".join(cluster.nodes), silent, key, api)
    assert observer.get(key + "lock") is None


def test_a_fork_after_concurrent_calls_works(cluster, key):
    assert python(FORKS_AFTER_THREADS, ",".join(cluster.nodes), key) == "350\n"


def test_killed_greenlets_leave_no_lock(cluster, key):
    assert python(GEVENT, ",".join(cluster.nodes), key) == "100 None\n"


@pytest.mark.parametrize("how", ["anyio", "repeatedly", "end of the loop"])
def test_cancelled_tasks_leave_no_lock_and_no_waiter(cluster, observer, key, how):
    async def hold(shop):
        async with shop.lock(key, ttl=600):
            await asyncio.sleep(600)

    async def queued(shop):
        while len(getattr(await shop.get(key), "components", ())) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    async def main():
        shop = AsyncClient(cluster.nodes, timeout=30, attempt_timeout=30).namespace("shop")
        if how == "anyio":
            async with anyio.create_task_group() as group:
                for _ in range(3):
                    group.start_soon(hold, shop)
                await queued(shop)
                group.cancel_scope.cancel()
        else:
            tasks = [asyncio.create_task(hold(shop)) for _ in range(3)]
            await queued(shop)
            if how == "end of the loop":
                return
            while any([task.cancel() for task in tasks]):  # noqa: ASYNC110
                await asyncio.sleep(0)
        assert await shop.get(key) is None

    asyncio.run(main())
    assert observer.get(key) is None


def test_an_interrupted_release_is_completed(cluster, observer, key, monkeypatch):
    def interrupt(send):
        monkeypatch.undo()
        raise KeyboardInterrupt

    with Client(cluster.nodes, timeout=30, attempt_timeout=30) as client:
        lock = client.namespace("shop").lock(key, ttl=600).acquire()
        monkeypatch.setattr(client._driver, "_send", interrupt)
        with pytest.raises(KeyboardInterrupt):
            lock.release()
        assert observer.get(key) is None


def test_close_removes_waiters(cluster, observer, key):
    with observer.lock(key, ttl=600), ThreadPoolExecutor() as threads:
        with Client(cluster.nodes, timeout=30, attempt_timeout=30) as client:
            waiters = [threads.submit(client.namespace("shop").lock(key).acquire) for _ in range(3)]
            eventually(lambda: len(observer.get(key).components) == 4)
        assert list(observer.get(key).components) == [b""]
        assert all("closed" in str(waiter.exception()) for waiter in waiters)


@pytest.mark.parametrize("clock", CLOCKS)
def test_calls_locks_and_watches_work_under_a_fake_clock(shop, key, clock):
    earlier = shop.lock(key, ttl=600).acquire()
    with CLOCKS[clock]():
        watch = shop.watch(key + "n", progress=True)
        next(watch)
        assert shop.add(key + "n", 1) == 1
        assert any(hasattr(event, "objects") for event in watch)
        with pytest.raises(Unavailable, match="LOCK_TIMEOUT"):
            shop.lock(key, timeout=0.2).acquire()
        assert earlier.release()


@pytest.mark.parametrize("clock", CLOCKS)
def test_attempts_and_pauses_end_under_a_fake_clock(node, connect, clock):
    shop = connect(node.address, timeout=0.3).namespace("shop")
    shop.lock("k", ttl=600).acquire()
    with CLOCKS[clock]():
        for node.default in (hang, error("NO_PRIMARY")):
            with pytest.raises(Unavailable):
                shop.get("k")


def test_an_acquisition_that_arrives_after_close_is_released(node):
    def late(context, run):
        closed.wait()
        return run()

    closed = threading.Event()
    node.script.append(late)
    with ThreadPoolExecutor() as threads:
        with Client(node.address, timeout=60, attempt_timeout=60) as client:
            waiter = threads.submit(client.namespace("shop").lock("k", ttl=600).acquire)
            node.called.wait()
        closed.set()
        assert "closed" in str(waiter.exception())
    kinds = [request.ops[0].WhichOneof("kind") for request in node.requests]
    assert kinds == ["put", "put", "remove_component", "remove_component"]
    assert node.requests[0].request_id == node.requests[1].request_id
