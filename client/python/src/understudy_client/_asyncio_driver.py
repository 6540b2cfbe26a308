"""Runs plans with `grpc.aio`."""

import asyncio
from collections.abc import AsyncGenerator
from typing import Any, TypeVar

import grpc
import grpc.aio

from ._channels import (
    NOT_CONNECTED,
    STREAM_ENDED,
    Pool,
    failure_of,
    header,
    headers_of,
    open_channel,
    should_discard,
    stub,
)
from ._core import CLOSED, Core
from ._effects import CLUSTER_HEADER, Background, Emit, Plan, Receive, Send, Sleep, Subscribe
from ._errors import OutcomeUnknown
from ._process import PerProcess

T = TypeVar("T")


class _Streams:
    """The streams of one plan. They have their own connection, so that a slow reader blocks no calls."""

    def __init__(self, core: Core, effect: Subscribe) -> None:
        self._channel = open_channel(grpc.aio, core, effect.address)
        self._messages: asyncio.Queue[tuple[int, Any]] = asyncio.Queue(maxsize=1)
        start = stub(self._channel.unary_stream, effect.method)
        self._readers = {
            key: asyncio.create_task(self._read(key, start(request, metadata=core.headers())))
            for key, request in effect.requests.items()
        }

    async def _read(self, key: int, call: Any) -> None:
        failure = STREAM_ENDED
        try:
            async for message in call:
                await self._messages.put((key, message))
        except grpc.RpcError as error:
            failure = failure_of(error)
        await self._messages.put((key, failure))

    async def receive(self) -> tuple[int, Any]:
        return await self._messages.get()

    async def close(self) -> None:
        for reader in self._readers.values():
            reader.cancel()
        if self._messages.empty():
            # This message wakes a task that waits in `receive`.
            self._messages.put_nowait((next(iter(self._readers)), CLOSED))
        await self._channel.close()


class _LoopState:
    """The connections of one event loop. A channel of `grpc.aio` works only in the loop that opened it."""

    def __init__(self, core: Core) -> None:
        self.pool = Pool(grpc.aio, core)
        self.streams: set[_Streams] = set()
        self._background: set[asyncio.Task[None]] = set()

    def start(self, effect: Background) -> None:
        task = asyncio.create_task(self._call(effect))
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    async def _call(self, effect: Background) -> None:
        send = effect.send
        for channel in self.pool.drain_idle():
            await channel.close()
        connection, discard = self.pool.acquire(send), bool(send.node)
        try:
            call = connection.unary(send.method)(send.request, timeout=send.timeout, metadata=effect.headers)
            discard = not effect.on_result(await call, dict(tuple(await call.initial_metadata())))
        except grpc.RpcError as error:
            discard = not effect.on_result(failure_of(error), headers_of(error))
        finally:
            if self.pool.release(connection, discard):
                await connection.channel.close()

    async def close_streams(self, streams: _Streams | None) -> None:
        if streams is not None and streams in self.streams:
            self.streams.remove(streams)
            await streams.close()

    async def close(self) -> None:
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        for channel in self.pool.drain():
            await channel.close()
        for streams in self.streams.copy():
            await self.close_streams(streams)


class AsyncioDriver:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._loops: PerProcess[dict[asyncio.AbstractEventLoop, _LoopState]] = PerProcess(dict)

    async def run(self, plan: Plan[T]) -> T:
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
            result = await self._perform(effect)

    async def iterate(self, plan: Plan[None]) -> AsyncGenerator[Any, None]:
        """Runs a plan that emits items."""
        state = await self._state()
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
                    await state.close_streams(streams)
                    streams = _Streams(self._core, effect)
                    state.streams.add(streams)
                elif isinstance(effect, Receive) and streams is not None:
                    result = await streams.receive()
                else:
                    result = await self._perform(effect)
        finally:
            await state.close_streams(streams)

    async def close(self) -> None:
        self._core.closed = True
        await (await self._state()).close()

    async def _state(self) -> _LoopState:
        loops, running = self._loops.get(), asyncio.get_running_loop()
        if running not in loops:
            loops[running] = _LoopState(self._core)
            for loop in list(loops):
                if loop.is_closed() and (state := loops.pop(loop, None)):
                    for channel in state.pool.drain():
                        await channel.close()
        return loops[running]

    async def _perform(self, effect: object) -> Any:
        if isinstance(effect, Sleep):
            return await asyncio.sleep(effect.seconds)
        if isinstance(effect, Background):
            return (await self._state()).start(effect)
        assert isinstance(effect, Send)
        core, pool = self._core, (await self._state()).pool
        connection, discard = pool.acquire(effect), False
        try:
            if effect.node and connection.channel.get_state() != grpc.ChannelConnectivity.READY:
                discard = True
                return NOT_CONNECTED
            send = connection.unary(effect.method)
            call = send(effect.request, timeout=effect.timeout, metadata=core.headers())
            response = await call
            if core.cluster_id is None:
                core.cluster_id = header(await call.initial_metadata(), CLUSTER_HEADER)
            return response
        except grpc.RpcError as error:
            failure = failure_of(error)
            discard = should_discard(effect, error, failure)
            return failure
        finally:
            if pool.release(connection, discard):
                await connection.channel.close()
