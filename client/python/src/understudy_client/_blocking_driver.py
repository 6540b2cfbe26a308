"""Runs plans with blocking gRPC calls."""

import inspect
import queue
import sys
import threading
from collections.abc import Callable, Generator
from typing import Any, TypeVar

import grpc

from . import _background
from ._blocking_pipe import BlockingPipe, Wave
from ._channels import NOT_CONNECTED, TIMED_OUT, Pool, failure_of, header, open_channel, stub, with_deadline
from ._clock import is_faked, monotonic
from ._core import CLOSED, Core
from ._effects import (
    CLUSTER_HEADER,
    Background,
    Emit,
    Invoke,
    Plan,
    Receive,
    Send,
    Sleep,
    Subscribe,
    Unsubscribe,
)
from ._errors import OutcomeUnknown
from ._failure import STREAM_ENDED, STREAM_SILENT, Failure
from ._locks import Hold
from ._pipe import USE_UNARY
from ._process import CROSSED_FORK, PerProcess, process_id
from ._runtime import check_streams_work, has_eventlet

T = TypeVar("T")

# The release of a lock starts again after this many interruptions at most.
INTERRUPTIONS_MAX = 3


class _Streams:
    """The streams of one plan. They have their own connection, so that a slow reader blocks no calls."""

    def __init__(self, core: Core, effect: Subscribe) -> None:
        check_streams_work()
        self.process = process_id()
        self._channel = open_channel(grpc, core, effect.address)
        self._messages: queue.SimpleQueue[tuple[int, Any]] = queue.SimpleQueue()
        # Each thread waits until its message was taken, which bounds the queue.
        self._taken = {key: threading.Semaphore(0) for key in effect.requests}
        start = stub(self._channel.unary_stream, effect.method)
        self._threads: list[threading.Thread] = []
        for key, request in effect.requests.items():
            call = start(request, metadata=core.headers())
            self._threads.append(
                threading.Thread(target=self._read, args=(key, call), name="understudy", daemon=True)
            )
            self._threads[-1].start()

    def _read(self, key: int, call: Any) -> None:
        failure = STREAM_ENDED
        try:
            for message in call:
                self._messages.put((key, message))
                self._taken[key].acquire()
        except grpc.RpcError as error:
            failure = failure_of(error)
        finally:
            self._messages.put((key, failure))

    def receive(self, timeout: float) -> tuple[int, Any]:
        if self.process != process_id():
            raise RuntimeError(CROSSED_FORK)
        try:
            key, message = self._messages.get(timeout=None if timeout > threading.TIMEOUT_MAX else timeout)
        except queue.Empty:
            return -1, STREAM_SILENT
        self._taken[key].release()
        return key, message

    def close(self) -> None:
        # Closing waits for a thread of grpcio, which runs neither in a forked child nor during Python's exit.
        if not sys.is_finalizing() and self.process == process_id():
            self._channel.close()
            for taken in self._taken.values():
                taken.release(2)

    def join(self) -> None:
        for thread in self._threads:
            thread.join(1)


def _is_connected(channel: Any) -> bool:
    # grpcio's only public way to the state, `subscribe`, needs a permanent thread, and makes forks unsafe.
    # So this function asks the innermost channel. If that ever fails, requests use the endpoints.
    while hasattr(channel, "_channel"):
        channel = channel._channel
    check = getattr(channel, "check_connectivity_state", None)
    return check is not None and bool(check(False) == grpc.ChannelConnectivity.READY.value[0])


def _invoke(effect: Invoke) -> tuple[Any, Exception | None]:
    try:
        value = effect.function(effect.argument)
    except Exception as error:
        return None, error
    if inspect.iscoroutine(value):
        value.close()
        raise TypeError("the function is a coroutine function, which needs an AsyncClient")
    return value, None


class BlockingDriver:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._pool = PerProcess(lambda: Pool(grpc, core))
        self._streams: PerProcess[set[_Streams]] = PerProcess(set)
        self._wave = PerProcess(Wave)
        # The locks that are held or awaited.
        self.holds: PerProcess[set[Hold]] = PerProcess(set)

    def run(self, plan: Plan[T]) -> T:
        """Runs a plan that returns one result."""
        try:
            next(self.iterate(plan))
        except StopIteration as stop:
            value: T = stop.value
            return value
        except OutcomeUnknown as error:
            error._run = error._run or self.run
            raise
        except RuntimeError as error:
            # A generator has wrapped the StopIteration of an application's function.
            if isinstance(error.__cause__, StopIteration):
                raise error.__cause__ from None
            raise
        raise AssertionError("the plan has emitted an item")

    def iterate(self, plan: Plan[T]) -> Generator[Any, None, T]:
        """Runs a plan that emits items."""
        streams, result = None, None
        try:
            while True:
                try:
                    effect, result = plan.send(result), None
                except StopIteration as stop:
                    value: T = stop.value
                    return value
                if isinstance(effect, Send):
                    result = self._send(effect)
                elif isinstance(effect, Emit):
                    yield effect.item
                elif isinstance(effect, Subscribe | Unsubscribe):
                    self._close_streams(streams)
                    streams = None
                    if isinstance(effect, Subscribe):
                        streams = _Streams(self._core, effect)
                        self._streams.get().add(streams)
                elif isinstance(effect, Receive) and streams is not None:
                    # `close` may have missed streams that were being opened.
                    result = (-1, CLOSED) if self._core.closed else streams.receive(effect.timeout)
                else:
                    result = self._perform(effect)
        finally:
            plan.close()
            self._close_streams(streams)

    def start_renewal(self, plan: Plan[None], on_cancel: Callable[[], object]) -> _background.Renewal:
        """Runs a plan in the background, until it ends, is cancelled, or the client is closed."""
        return _background.Renewal(self._pool.get(), plan, self._perform, on_cancel)

    def give_up(self, hold: Hold, plan: Callable[[], Plan[T]]) -> T:
        """Runs the plan that ends a hold. An interruption is raised only after the plan has run again."""
        try:
            return self._insist(plan, INTERRUPTIONS_MAX)
        finally:
            self.holds.get().discard(hold)

    def close(self) -> None:
        self._core.close()
        try:
            # If the cluster does not respond, the remaining locks expire.
            all(self.give_up(hold, hold.close) for hold in self.holds.get().copy())
        finally:
            _background.stop(self._pool.get())
            for connection in self._pool.get().drain():
                _background.close(connection)
            for streams in self._streams.get().copy():
                self._close_streams(streams)
                streams.join()

    def _insist(self, plan: Callable[[], Plan[T]], repetitions: int) -> T:
        try:
            return self.run(plan())
        except BaseException:
            if repetitions:
                self._insist(plan, repetitions - 1)
            raise

    def _sleep(self, effect: Sleep) -> None:
        turn, sleepers, woken = effect.turn, self._core.turns.get().sleepers, threading.Event()
        try:
            turn.wake = woken.set
            sleepers.add(turn)
            if not turn.is_due and not self._core.closed:
                woken.wait(None if effect.seconds > threading.TIMEOUT_MAX else effect.seconds)
        finally:
            sleepers.discard(turn)

    def _close_streams(self, streams: _Streams | None) -> None:
        if streams is not None:
            self._streams.get().discard(streams)
            streams.close()

    def _perform(self, effect: object) -> Any:
        if isinstance(effect, Sleep):
            return self._sleep(effect)
        if isinstance(effect, Invoke):
            return _invoke(effect)
        if isinstance(effect, Background):
            return _background.start(self._pool.get(), effect)
        assert isinstance(effect, Send)
        return self._send(effect)

    def _send(self, send: Send) -> Any:
        core, pool, deadline = self._core, self._pool.get(), monotonic() + send.timeout
        connection, discard = pool.acquire(send), False
        try:
            pipe, result = connection.pipe if send.batch_bytes else None, USE_UNARY
            if pipe is None or not pipe.is_open:
                if send.node and not _is_connected(connection.channel):
                    discard = True
                    return NOT_CONNECTED
                is_batched = send.batch_bytes and not has_eventlet()
                pipe = (
                    pool.pipe(connection, lambda: BlockingPipe(core, connection, self._wave.get()))
                    if is_batched
                    else None
                )
            if pipe is not None:
                result = pipe.send(send, deadline)
            if result is USE_UNARY:
                result = self._call(connection.unary(send.method), send, deadline - monotonic())
            if isinstance(result, Failure):
                discard = pool.should_discard(connection, None, result)
            return result
        except grpc.RpcError as error:
            failure = failure_of(error)
            discard = pool.should_discard(connection, error, failure)
            return failure
        finally:
            if pool.release(connection, discard):
                _background.close(connection)

    def _call(self, method: Any, send: Send, timeout: float) -> Any:
        core, request = self._core, with_deadline(send.request, timeout)
        if is_faked() and not has_eventlet():
            call = method.future(request, metadata=core.headers())
            if not _background.ends_within(call, timeout):
                return TIMED_OUT
            response = call.result()
        elif core.cluster_id:
            return method(request, timeout=timeout, metadata=core.headers())
        else:
            response, call = method.with_call(request, timeout=timeout, metadata=core.headers())
        core.cluster_id = core.cluster_id or header(call.initial_metadata(), CLUSTER_HEADER)
        return response
