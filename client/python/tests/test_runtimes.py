"""Forks, gevent and eventlet. Each program runs in a process of its own."""

import pytest
from test_cluster import python

ASYNC_FORK = """
import asyncio, os, signal, sys, warnings
from understudy_client import AsyncClient, Client, Refused

endpoints, key, case = sys.argv[1:]
client = AsyncClient(endpoints, timeout=30)
shop = client.namespace("shop")
async def work():
    global events
    await asyncio.gather(shop.add(key, 1), shop.get(key), shop.get(key))
    events = shop.follow(prefix=key)
    await anext(events)
    try:
        await client.namespace("absent").get(key)
    except Refused:
        pass
if case == "ended":
    asyncio.run(work())
else:
    loop = asyncio.new_event_loop()
    loop.run_until_complete(work())
    if case == "closed":
        loop.run_until_complete(client.close())
        shop = AsyncClient(endpoints, timeout=30).namespace("shop")
def fork(write):
    if os.fork() == 0:
        signal.alarm(50)
        try:
            print(write(), flush=True)
        except RuntimeError as error:
            # One write, because the child can crash before a separate line break.
            os.write(1, f" {'refused' if 'fork' in str(error) else error} ".encode())
        os._exit(0)
    return os.wait()[1] == 0
for write in (lambda: asyncio.run(shop.add(key, 1)), lambda: Client(endpoints).namespace("shop").add(key, 1)):
    with warnings.catch_warnings(record=True) as warned:
        # With an open channel, grpcio sometimes crashes the child before its first call.
        assert any(fork(write) for _ in range(10 if case == "open" else 1))
    assert any("AsyncClient" in str(each.message) for each in warned) == (case == "open")
if case == "open":
    loop.run_until_complete(client.close())
"""
FORK_AFTER_CLOSE = """
import asyncio, contextlib, os, sys

def print_threads():
    for task in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError), open(f"/proc/self/task/{task}/comm") as name:
            print(name.read(), flush=True)
# Hooks run in reverse order, so this one runs after the library's.
os.register_at_fork(before=print_threads)
from understudy_client import AsyncClient, Client, _runtime

endpoints, key, api = sys.argv[1:]
_runtime.SHUTDOWN_WAIT_MAX = 30
for _ in range(30):
    if api == "asyncio":
        asyncio.run(AsyncClient(endpoints, timeout=30).namespace("shop").add(key, 1))
    else:
        with Client(endpoints, timeout=30) as client:
            client.namespace("shop").add(key, 1)
    if os.fork() == 0:
        os._exit(0)
    os.wait()
"""
GEVENT = """
from gevent import monkey
monkey.patch_all()
import gevent, os, sys
from understudy_client import Client

endpoints, key = sys.argv[1:]
shop = Client(endpoints, timeout=30).namespace("shop")
shop.get(key)
if os.fork() == 0:
    os._exit(shop.add(key + "child", 1) - 1)
assert os.wait()[1] == 0
# The watches outnumber the default threads of gevent's pool.
watches = [shop.watch(key + "k", progress=True) for _ in range(12)]
for watch in watches:
    next(watch)
readers = [gevent.spawn(lambda watch: next(e for e in watch if hasattr(e, "objects")), w) for w in watches]
def work():
    with shop.lock(key + "lock"):
        shop.add(key + "k", 1)
gevent.joinall([*readers, gevent.spawn(work), gevent.spawn(work)], raise_error=True)
print(shop.get(key + "k").value)
"""
GEVENT_FORKS = """
from gevent import monkey
monkey.patch_all()
import gevent, os, sys, threading
from understudy_client import Client

endpoints, key = sys.argv[1:]
shop = Client(endpoints, timeout=30).namespace("shop")
for _ in range(3):
    gevent.joinall([gevent.spawn(shop.add, key, 1) for _ in range(30)], raise_error=True)
    if os.fork() == 0:
        os._exit(0)
    pollers = [thread for thread in threading.enumerate() if thread.name.endswith("(_run)")]
    os.wait()
    if not pollers:
        print("clean")
        break
"""
EVENTLET = """
import warnings
warnings.simplefilter("ignore")
import eventlet
eventlet.monkey_patch()
import sys
from understudy_client import Client

endpoints, key = sys.argv[1:]
shop = Client(endpoints, timeout=30).namespace("shop")
print(shop.add(key, 1))
for call in (lambda: next(shop.watch()), shop.lock(key).acquire):
    try:
        call()
    except RuntimeError as error:
        print("eventlet" in str(error))
"""


@pytest.mark.parametrize(("case", "expected"), [("ended", "2 3"), ("closed", "2 3"), ("open", "refused")])
def test_a_child_works_or_is_refused_after_an_async_client(cluster, key, case, expected):
    assert set(python(ASYNC_FORK, ",".join(cluster.nodes), key, case).split()) == set(expected.split())


@pytest.mark.parametrize("api", ["asyncio", "blocking"])
def test_a_fork_waits_until_grpcio_has_shut_down(cluster, key, api):
    threads = set(python(FORK_AFTER_CLOSE, ",".join(cluster.nodes), key, api).split())
    assert threads
    assert not threads & {"event_engine", "lifeguard", "grpc_global_tim", "grpc_shutdown"}


def test_streams_and_locks_let_other_greenlets_run(cluster, key):
    assert python(GEVENT, ",".join(cluster.nodes), key) == "2\n"


def test_streams_and_locks_are_refused_under_eventlet(cluster, key):
    assert python(EVENTLET, ",".join(cluster.nodes), key).split() == ["1", "True", "True"]


def test_no_greenlet_of_a_stream_crosses_a_fork(cluster, key):
    assert python(GEVENT_FORKS, ",".join(cluster.nodes), key) == "clean\n"
