"""Runs the background calls of the blocking API, each on a thread of its own."""

import atexit
import os
import threading
from typing import Any

import grpc

from ._channels import Pool, failure_of, headers_of
from ._core import CLOSED
from ._effects import Background
from ._process import PerProcess


class _Call:
    def __init__(self, pool: Pool, effect: Background) -> None:
        self.pool = pool
        self.thread = threading.Thread(target=self._run, args=(effect,), name="understudy", daemon=True)
        self._future: Any = None
        self._is_cancelled = False

    def cancel(self) -> None:
        self._is_cancelled = True
        if self._future is not None:
            self._future.cancel()

    def _run(self, effect: Background) -> None:
        send = effect.send
        for channel in self.pool.drain_idle():
            channel.close()
        connection, discard = self.pool.acquire(send), bool(send.node)
        try:
            start = connection.unary(send.method).future
            self._future = future = start(send.request, timeout=send.timeout, metadata=effect.headers)
            if self._is_cancelled:
                future.cancel()
            discard = not effect.on_result(future.result(), dict(future.initial_metadata() or ()))
        except grpc.FutureCancelledError:
            effect.on_result(CLOSED, {})
        except grpc.RpcError as error:
            discard = not effect.on_result(failure_of(error), headers_of(error))
        finally:
            if self.pool.release(connection, discard):
                connection.channel.close()
            _running.get().discard(self)


_running: PerProcess[set[_Call]] = PerProcess(set)


def start(pool: Pool, effect: Background) -> None:
    call = _Call(pool, effect)
    _running.get().add(call)
    try:
        call.thread.start()
    except RuntimeError:
        # Python is exiting, or cannot create more threads. Requests continue to use the endpoints.
        _running.get().discard(call)


def stop(pool: Pool | None = None) -> None:
    """Cancels the calls of one pool or of all pools, and waits until their threads have left grpcio."""
    calls = [call for call in _running.get().copy() if pool in (None, call.pool)]
    for call in calls:
        call.cancel()
    for call in calls:
        if call.thread.is_alive():
            call.thread.join(1)


# grpcio can crash or hang if another thread is in a call during a fork or Python's exit. An application
# can avoid that for its own calls, but does not know about these.
atexit.register(stop)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=stop)
