"""Adapts grpcio to the process, and refuses the situations in which grpcio would crash or block it."""

import contextlib
import functools
import gc
import importlib
import os
import sys
import threading
import time
import warnings
import weakref
from pathlib import Path

from ._process import process_id

# Under gevent, each running call, watch and follower occupies one thread of gevent's pool. The pool's default
# limit is 10, and its threads start on demand.
GEVENT_THREADS = 1024
# The time that the polling thread of `grpc.aio` gets to end before a fork, in seconds.
POLLER_WAIT_MAX = 0.1
# The time that grpcio gets to shut down before a fork, in seconds. Channels of other libraries can keep it
# running.
SHUTDOWN_WAIT_MAX = 2.0
# The prefixes of the names of grpcio's native threads.
_NATIVE_THREADS = ("event_engine", "lifeguard", "grpc_", "timer_manager")
_OPEN_AT_FORK = (
    "an AsyncClient or another channel of grpc.aio was open during the fork; "
    "close it before the fork, or use the start method 'spawn'"
)

_has_used_asyncio = False
_channels: "weakref.WeakSet[object]" = weakref.WeakSet()
# Whether a channel was opened since a fork last waited for grpcio's shutdown.
_may_shut_down = False
# The process that has forked while its polling thread was running.
_polling_parent: tuple[int, int] | None = None


def prepare_channel(is_asyncio: bool) -> None:
    """Has to be called before a channel is opened."""
    global _has_used_asyncio
    if _polling_parent not in (None, process_id()):
        raise RuntimeError(f"grpcio cannot work in this process, because {_OPEN_AT_FORK}")
    _has_used_asyncio |= is_asyncio
    if not is_asyncio and has_gevent():
        _init_gevent()


def track_channel(channel: object) -> None:
    global _may_shut_down
    _may_shut_down = True
    _channels.add(channel)


def has_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("threading")


def has_eventlet() -> bool:
    patcher = sys.modules.get("eventlet.patcher")
    return patcher is not None and patcher.is_monkey_patched("thread")


def check_streams_work() -> None:
    if has_eventlet():
        raise RuntimeError(
            "watch, follow, mirror and lock do not work under eventlet, because grpcio would block all green "
            "threads; use gevent, asyncio or real threads"
        )


@functools.cache
def _init_gevent() -> None:
    """Makes grpcio wait in gevent's thread pool. It would otherwise block all greenlets."""
    pool = importlib.import_module("gevent").get_hub().threadpool
    pool.maxsize = max(pool.maxsize, GEVENT_THREADS)
    importlib.import_module("grpc.experimental.gevent").init_gevent()


def _pollers() -> list[threading.Thread]:
    """`grpc.aio` runs a polling thread until its last channel is freed, and a fork is unsafe meanwhile."""
    threads = threading.enumerate() if _has_used_asyncio else []
    return [thread for thread in threads if "_poll_wrapper" in thread.name]


def _has_native_threads() -> bool:
    """Always returns False outside Linux."""
    tasks = Path("/proc/self/task")
    for task in tasks.iterdir() if tasks.is_dir() else ():
        # The thread may have ended meanwhile.
        with contextlib.suppress(OSError):
            if (task / "comm").read_text(errors="replace").startswith(_NATIVE_THREADS):
                return True
    return False


def _wait_for_shutdown() -> None:
    """grpcio's threads end shortly after its last channel is freed.

    Its fork handlers no longer stop them then, so a child could inherit one of their locks, and hang.
    """
    global _may_shut_down
    if _channels or not _may_shut_down:
        return
    _may_shut_down = False
    # The pauses are counted, because a test framework may have stopped the clock.
    for _ in range(int(SHUTDOWN_WAIT_MAX * 1000)):
        # A listed thread may start another one and end before its name is read, so one scan proves nothing.
        if _channels or not (_pollers() or _has_native_threads() or _has_native_threads()):
            return
        time.sleep(0.001)


def _before_fork() -> None:
    global _polling_parent
    if _polling_parent not in (None, process_id()):
        return
    for poller in _pollers():
        # The traceback of a failed call can keep a closed channel in a reference cycle.
        gc.collect()
        poller.join(POLLER_WAIT_MAX)
    _wait_for_shutdown()
    _polling_parent = process_id() if _pollers() else None
    if _polling_parent is not None:
        # grpcio's own threads can crash the child before a call could raise the error.
        message = f"grpcio can crash the child process, because {_OPEN_AT_FORK}"
        warnings.warn(message, RuntimeWarning, stacklevel=2)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork)
