"""Runs plans with blocking gRPC calls."""

import queue
import sys
import threading
import time
from collections.abc import Generator
from typing import Any, TypeVar

import grpc

from . import _background
from ._channels import (
    NOT_CONNECTED,
    STREAM_ENDED,
    Pool,
    failure_of,
    header,
    open_channel,
    should_discard,
    stub,
)
from ._core import Core
from ._effects import CLUSTER_HEADER, Background, Emit, Plan, Receive, Send, Sleep, Subscribe
from ._errors import OutcomeUnknown
from ._process import PerProcess, process_id

T = TypeVar("T")


class _Streams:
    """The streams of one plan. They have their own connection, so that a slow reader blocks no calls."""

    def __init__(self, core: Core, effect: Subscribe) -> None:
        self.process = process_id()
        self._channel = open_channel(grpc, core, effect.address)
        self._messages: queue.SimpleQueue[tuple[int, Any]] = queue.SimpleQueue()
        # Each thread waits until its message was taken, which bounds the queue.
        self._taken = {key: threading.Semaphore(0) for key in effect.requests}
        start = stub(self._channel.unary_stream, effect.method)
        for key, request in effect.requests.items():
            call = start(request, metadata=core.headers())
            threading.Thread(target=self._read, args=(key, call), name="understudy", daemon=True).start()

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

    def receive(self) -> tuple[int, Any]:
        if self.process != process_id():
            raise RuntimeError("a watch or follower cannot cross a fork; start a new one from its cursor")
        key, message = self._messages.get()
        self._taken[key].release()
        return key, message

    def close(self) -> None:
        # Closing waits for a thread of grpcio, which runs neither in a forked child nor during Python's exit.
        if not sys.is_finalizing() and self.process == process_id():
            self._channel.close()
            for taken in self._taken.values():
                taken.release(2)


def _is_connected(channel: Any) -> bool:
    # grpcio's only public way to the state, `subscribe`, needs a permanent thread, and makes forks unsafe.
    # So this function asks the innermost channel. If that ever fails, requests use the endpoints.
    while hasattr(channel, "_channel"):
        channel = channel._channel
    check = getattr(channel, "check_connectivity_state", None)
    return check is not None and bool(check(False) == grpc.ChannelConnectivity.READY.value[0])


class BlockingDriver:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._pool = PerProcess(lambda: Pool(grpc, core))
        self._streams: PerProcess[set[_Streams]] = PerProcess(set)

    def run(self, plan: Plan[T]) -> T:
        """Runs a plan that returns one result."""
        result = None
        while True:
            try:
                effect = plan.send(result)
            except StopIteration as stop:
                value: T = stop.value
                return value
            except OutcomeUnknown as error:
                error._run = error._run or self.run
                raise
            result = self._perform(effect)

    def iterate(self, plan: Plan[None]) -> Generator[Any, None, None]:
        """Runs a plan that emits items."""
        streams, result = None, None
        try:
            while True:
                try:
                    effect, result = plan.send(result), None
                except StopIteration:
                    return
                if isinstance(effect, Emit):
                    yield effect.item
                elif isinstance(effect, Subscribe):
                    self._close_streams(streams)
                    streams = _Streams(self._core, effect)
                    self._streams.get().add(streams)
                elif isinstance(effect, Receive) and streams is not None:
                    result = streams.receive()
                else:
                    result = self._perform(effect)
        finally:
            self._close_streams(streams)

    def close(self) -> None:
        self._core.closed = True
        _background.stop(self._pool.get())
        for channel in self._pool.get().drain():
            channel.close()
        for streams in self._streams.get().copy():
            self._close_streams(streams)

    def _close_streams(self, streams: _Streams | None) -> None:
        if streams is not None:
            self._streams.get().discard(streams)
            streams.close()

    def _perform(self, effect: object) -> Any:
        if isinstance(effect, Sleep):
            return time.sleep(effect.seconds)
        if isinstance(effect, Background):
            return _background.start(self._pool.get(), effect)
        assert isinstance(effect, Send)
        core, pool = self._core, self._pool.get()
        connection, discard = pool.acquire(effect), False
        try:
            if effect.node and not _is_connected(connection.channel):
                discard = True
                return NOT_CONNECTED
            send = connection.unary(effect.method).with_call
            response, call = send(effect.request, timeout=effect.timeout, metadata=core.headers())
            core.cluster_id = core.cluster_id or header(call.initial_metadata(), CLUSTER_HEADER)
            return response
        except grpc.RpcError as error:
            failure = failure_of(error)
            discard = should_discard(effect, error, failure)
            return failure
        finally:
            if pool.release(connection, discard):
                connection.channel.close()
