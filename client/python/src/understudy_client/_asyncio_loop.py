"""The connections, streams and tasks that a client has in one event loop."""

import asyncio
import functools
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any

import grpc
import grpc.aio

from ._asyncio_pipe import AsyncioPipe
from ._asyncio_timers import Timers, resolve
from ._channels import (
    NOT_CONNECTED,
    TIMED_OUT,
    Connection,
    Pool,
    failure_of,
    header,
    headers_of,
    open_channel,
    stub,
    with_deadline,
)
from ._clock import is_faked, monotonic
from ._core import CLOSED, Core
from ._effects import (
    CLUSTER_HEADER,
    Background,
    Plan,
    Send,
    Subscribe,
)
from ._failure import STREAM_ENDED, STREAM_SILENT, Failure
from ._locks import Hold
from ._pipe import USE_UNARY
from ._process import CROSSED_FORK, process_id
from ._runtime import POLLER_WAIT_MAX


class Streams:
    """The streams of one plan. They have their own connection, so that a slow reader blocks no calls."""

    def __init__(self, core: Core, effect: Subscribe, state: "LoopState") -> None:
        self._process = process_id()
        self._open_streams, self._timers = state.streams, state.timers
        self._arrival = state.timers.loop.create_future()
        self._channel = open_channel(grpc.aio, core, effect.address)
        self._messages: asyncio.Queue[tuple[int, Any]] = asyncio.Queue(maxsize=1)
        start = stub(self._channel.unary_stream, effect.method)
        self._readers = {
            key: asyncio.create_task(self._read(key, start(request, metadata=core.headers())))
            for key, request in effect.requests.items()
        }
        state.streams.add(self)

    async def _read(self, key: int, call: Any) -> None:
        failure = STREAM_ENDED
        try:
            async for message in call:
                await self._put(key, message)
        except grpc.RpcError as error:
            failure = failure_of(error)
        await self._put(key, failure)

    async def receive(self, timeout: float) -> tuple[int, Any]:
        if self._process != process_id():
            raise RuntimeError(CROSSED_FORK)
        if self._messages.empty():
            self._arrival = self._timers.loop.create_future()
            await self._timers.wait(self._arrival, monotonic() + timeout)
        if self._messages.empty():
            return -1, STREAM_SILENT if self._readers else CLOSED
        return self._messages.get_nowait()

    async def _put(self, key: int, message: Any) -> None:
        await self._messages.put((key, message))
        resolve(self._arrival)

    async def close(self) -> None:
        if self not in self._open_streams or self._process != process_id():
            return
        self._open_streams.remove(self)
        for reader in self._readers.values():
            reader.cancel()
        resolve(self._arrival)
        await self._channel.close()
        # The application may keep a suspended iterator, and a fork needs the channel to be freed.
        readers, self._readers, self._channel = self._readers, {}, None
        await asyncio.wait(readers.values())


class LoopState:
    """The connections of one event loop. A channel of `grpc.aio` works only in the loop that opened it."""

    def __init__(self, core: Core, run: Callable[[Plan[bool]], Coroutine[Any, Any, bool]]) -> None:
        self._core = core
        self._run = run
        self.pool = Pool(grpc.aio, core)
        self.timers = Timers()
        # The locks that are held or awaited.
        self.holds: set[Hold] = set()
        self.streams: set[Streams] = set()
        self._background: set[asyncio.Task[None]] = set()
        self.lifetime = self._lifetime()

    async def _lifetime(self) -> AsyncGenerator[None, None]:
        """Closes the channels when the loop ends, because `asyncio.run` then closes all started generators.

        An open channel would break a later fork.
        """
        try:
            yield
        finally:
            await self.close()

    def start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return task

    async def send(self, send: Send) -> Any:
        core, pool, deadline = self._core, self.pool, monotonic() + send.timeout
        connection, discard = pool.acquire(send), False
        try:
            pipe, result = connection.pipe if send.batch_bytes else None, USE_UNARY
            if pipe is None or not pipe.is_open:
                if send.node and connection.channel.get_state() != grpc.ChannelConnectivity.READY:
                    discard = True
                    return NOT_CONNECTED
                create = functools.partial(AsyncioPipe, core, connection, self.timers)
                pipe = pool.pipe(connection, create) if send.batch_bytes else None
            if pipe is not None:
                result = await pipe.send(send, deadline)
            if result is USE_UNARY:
                result, call = await self._unary(connection, send, deadline, core.headers())
                if core.cluster_id is None and result is not TIMED_OUT:
                    core.cluster_id = header(await call.initial_metadata(), CLUSTER_HEADER)
            if isinstance(result, Failure):
                discard = pool.should_discard(connection, None, result)
            return result
        except grpc.RpcError as error:
            failure = failure_of(error)
            discard = pool.should_discard(connection, error, failure)
            return failure
        finally:
            if pool.release(connection, discard):
                await _close(connection)

    async def call(self, effect: Background) -> None:
        send = effect.send
        for idle in self.pool.drain_idle():
            await _close(idle)
        connection, discard = self.pool.acquire(send), bool(send.node)
        try:
            result, call = await self._unary(connection, send, monotonic() + send.timeout, effect.headers)
            headers = {} if result is TIMED_OUT else dict(tuple(await call.initial_metadata()))
            discard = not effect.on_result(result, headers)
        except grpc.RpcError as error:
            discard = not effect.on_result(failure_of(error), headers_of(error))
        finally:
            if self.pool.release(connection, discard):
                await _close(connection)

    async def _unary(
        self, connection: Connection, send: Send, deadline: float, headers: Any
    ) -> tuple[Any, Any]:
        """Returns the response or `TIMED_OUT`, and the call."""
        method, timeout = connection.unary(send.method), deadline - monotonic()
        request = with_deadline(send.request, timeout)
        if not is_faked():
            call = method(request, timeout=timeout, metadata=headers)
            return await call, call
        call = method(request, metadata=headers)
        try:
            return await call if await self.timers.ends_within(call, deadline) else TIMED_OUT, call
        finally:
            call.cancel()

    async def close(self) -> None:
        # If the cluster does not respond, the remaining locks expire.
        for hold in self.holds.copy():
            if not await self._run(hold.close()):
                break
        self.holds.clear()
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        for connection in self.pool.drain():
            await _close(connection)
        for streams in self.streams.copy():
            await streams.close()
        # grpcio ends a cancelled stream in a task of its own, which keeps the channel if the loop stops now.
        deadline = monotonic() + POLLER_WAIT_MAX
        for task in asyncio.all_tasks():
            if getattr(task.get_coro(), "__name__", "") == "_handle_status_once_received":
                await self.timers.ends_within(task, deadline)


async def _close(connection: Connection) -> None:
    pipe, connection.pipe = connection.pipe, None
    # This cancels all calls without suspending, so a cancellation cannot skip it.
    await connection.channel.close()
    if pipe is not None:
        await pipe.close()
