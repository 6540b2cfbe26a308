"""Runs the background calls and the renewals of the blocking API, each on a thread of its own."""

import atexit
import os
import threading
from collections.abc import Callable, Iterable
from typing import Any

import grpc

from ._channels import TIMED_OUT, Connection, Pool, failure_of, headers_of
from ._core import CLOSED
from ._effects import Background, Plan, Sleep
from ._process import PerProcess, process_id

# The longest wait for the running attempt of a renewal, in seconds.
ATTEMPT_WAIT_MAX = 5


def ends_within(call: Any, seconds: float) -> bool:
    """Waits for a call, and otherwise cancels it. grpcio's timeouts use a clock that tests replace."""
    ended = threading.Event()
    try:
        call.add_done_callback(lambda _: ended.set())
        return ended.wait(seconds)
    finally:
        call.cancel()


def close(connection: Connection) -> None:
    pipe, connection.pipe = connection.pipe, None
    try:
        if pipe is not None:
            pipe.close()
    finally:
        connection.channel.close()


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
        for idle in self.pool.drain_idle():
            close(idle)
        connection, discard = self.pool.acquire(send), bool(send.node)
        try:
            self._future = future = connection.unary(send.method).future(
                send.request, metadata=effect.headers
            )
            if self._is_cancelled:
                future.cancel()
            if ends_within(future, send.timeout):
                discard = not effect.on_result(future.result(), dict(future.initial_metadata() or ()))
            else:
                discard = not effect.on_result(TIMED_OUT, {})
        except grpc.FutureCancelledError:
            effect.on_result(CLOSED, {})
        except grpc.RpcError as error:
            discard = not effect.on_result(failure_of(error), headers_of(error))
        finally:
            if self.pool.release(connection, discard):
                close(connection)
            _running.get().discard(self)


class Renewal:
    """Runs the plan that renews a lock. The thread does not keep the process alive."""

    def __init__(
        self, pool: Pool, plan: Plan[None], perform: Callable[[object], Any], on_cancel: Callable[[], object]
    ) -> None:
        self.pool = pool
        # The thread may be in a call, and then notices a cancellation late.
        self._on_cancel = on_cancel
        # The thread holds this lock while it is in grpcio.
        self.busy = threading.Lock()
        self._process = process_id()
        self._cancelled = threading.Event()
        _renewals.get().add(self)
        self.thread = threading.Thread(
            target=self._run, args=(plan, perform), name="understudy-lock", daemon=True
        )
        self.thread.start()

    def cancel(self) -> None:
        if self._process == process_id():
            self._cancelled.set()
            self._on_cancel()

    def _run(self, plan: Plan[None], perform: Callable[[object], Any]) -> None:
        result = None
        try:
            while True:
                effect, result = plan.send(result), None
                if isinstance(effect, Sleep):
                    self._cancelled.wait(effect.seconds)
                with self.busy:
                    # Under gevent, this loop continues in a forked child.
                    if self._cancelled.is_set() or self._process != process_id():
                        return
                    if not isinstance(effect, Sleep):
                        result = perform(effect)
        except StopIteration:
            pass
        finally:
            plan.close()
            _renewals.get().discard(self)


_running: PerProcess[set[_Call]] = PerProcess(set)
_renewals: PerProcess[set[Renewal]] = PerProcess(set)
pipes: PerProcess[set[Any]] = PerProcess(set)
# The renewals that each forking thread has paused.
_paused: dict[int, list[Renewal]] = {}


def start(pool: Pool, effect: Background) -> None:
    call = _Call(pool, effect)
    _running.get().add(call)
    try:
        call.thread.start()
    except RuntimeError:
        # Python is exiting, or cannot create more threads. Requests continue to use the endpoints.
        _running.get().discard(call)


def stop(pool: Pool | None = None) -> None:
    """Cancels the work of one pool or of all pools, and waits until its threads have left grpcio."""
    renewals = [renewal for renewal in _renewals.get().copy() if pool in (None, renewal.pool)]
    for renewal in renewals:
        renewal.cancel()
    for renewal in _pause(renewals):
        renewal.busy.release()
        if renewal.thread.is_alive():
            renewal.thread.join(1)
    _stop_calls(pool)


def _pause(renewals: Iterable[Renewal]) -> list[Renewal]:
    return [renewal for renewal in renewals if renewal.busy.acquire(timeout=ATTEMPT_WAIT_MAX)]


def _stop_calls(pool: Pool | None) -> None:
    # The pipes of one pool end with its connections, after the running attempts.
    for pipe in pipes.get().copy() if pool is None else ():
        pipe.close()
    calls = [call for call in _running.get().copy() if pool in (None, call.pool)]
    for call in calls:
        call.cancel()
    for call in calls:
        if call.thread.is_alive():
            call.thread.join(1)


def _before_fork() -> None:
    _paused[threading.get_ident()] = _pause(_renewals.get().copy())
    _stop_calls(None)


def _after_fork() -> None:
    for renewal in _paused.pop(threading.get_ident(), ()):
        renewal.busy.release()


# grpcio can crash or hang if another thread is in a call during a fork or Python's exit. An application
# can avoid that for its own calls, but does not know about these.
atexit.register(stop)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork)
