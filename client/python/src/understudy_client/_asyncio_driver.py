"""Runs plans with `grpc.aio`."""

import asyncio
import inspect
import math
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any, TypeVar

import grpc
import grpc.aio

from ._asyncio_timers import Timers, resolve
from ._channels import NOT_CONNECTED, Pool, failure_of, header, headers_of, open_channel, stub
from ._clock import monotonic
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
from ._process import CROSSED_FORK, PerProcess, process_id
from ._runtime import POLLER_WAIT_MAX

T = TypeVar("T")


class _Streams:
    """The streams of one plan. They have their own connection, so that a slow reader blocks no calls."""

    def __init__(self, core: Core, effect: Subscribe, open_streams: set["_Streams"]) -> None:
        self._process = process_id()
        self._open_streams = open_streams
        self._channel = open_channel(grpc.aio, core, effect.address)
        self._messages: asyncio.Queue[tuple[int, Any]] = asyncio.Queue(maxsize=1)
        start = stub(self._channel.unary_stream, effect.method)
        self._readers = {
            key: asyncio.create_task(self._read(key, start(request, metadata=core.headers())))
            for key, request in effect.requests.items()
        }
        open_streams.add(self)

    async def _read(self, key: int, call: Any) -> None:
        failure = STREAM_ENDED
        try:
            async for message in call:
                await self._messages.put((key, message))
        except grpc.RpcError as error:
            failure = failure_of(error)
        await self._messages.put((key, failure))

    async def receive(self, timeout: float) -> tuple[int, Any]:
        if self._process != process_id():
            raise RuntimeError(CROSSED_FORK)
        if timeout == math.inf or not self._messages.empty():
            return await self._messages.get()
        # Before Python 3.12, `asyncio.wait_for` can swallow a cancellation. So a timer sends a message.
        timer = asyncio.get_running_loop().call_later(timeout, self._wake, STREAM_SILENT)
        try:
            return await self._messages.get()
        finally:
            timer.cancel()

    def _wake(self, failure: Failure) -> None:
        if self._messages.empty():
            self._messages.put_nowait((-1, failure))

    async def close(self) -> None:
        if self not in self._open_streams or self._process != process_id():
            return
        self._open_streams.remove(self)
        for reader in self._readers.values():
            reader.cancel()
        self._wake(CLOSED)
        await self._channel.close()
        # The application may keep a suspended iterator, and a fork needs the channel to be freed.
        readers, self._readers, self._channel = self._readers, {}, None
        await asyncio.wait(readers.values())


class _LoopState:
    """The connections of one event loop. A channel of `grpc.aio` works only in the loop that opened it."""

    def __init__(self, core: Core, run: Callable[[Plan[bool]], Coroutine[Any, Any, bool]]) -> None:
        self._run = run
        self.pool = Pool(grpc.aio, core)
        self.timers = Timers()
        # The locks that are held or awaited.
        self.holds: set[Hold] = set()
        self.streams: set[_Streams] = set()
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

    async def call(self, effect: Background) -> None:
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

    async def close(self) -> None:
        # If the cluster does not respond, the remaining locks expire.
        for hold in self.holds.copy():
            if not await self._run(hold.close()):
                break
        self.holds.clear()
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, return_exceptions=True)
        for channel in self.pool.drain():
            await channel.close()
        for streams in self.streams.copy():
            await streams.close()
        # grpcio ends a cancelled stream in a task of its own, which keeps the channel if the loop stops now.
        names = {task: getattr(task.get_coro(), "__name__", "") for task in asyncio.all_tasks()}
        if ending := [task for task, name in names.items() if name == "_handle_status_once_received"]:
            await asyncio.wait(ending, timeout=POLLER_WAIT_MAX)


async def _invoke(effect: Invoke) -> tuple[Any, Exception | None]:
    try:
        value = effect.function(effect.argument)
        return await value if inspect.isawaitable(value) else value, None
    except Exception as error:
        return None, error


async def _finish(work: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Completes the work, and only then raises a cancellation. anyio would cancel each `await` of it."""
    task, cancellation = asyncio.create_task(work()), None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
        if task.cancelled():
            # `asyncio.run` cancels all tasks at its end.
            task = asyncio.create_task(work())
    if cancellation is not None:
        raise cancellation
    return task.result()


class AsyncioDriver:
    def __init__(self, core: Core) -> None:
        self._core = core
        self._loops: PerProcess[dict[asyncio.AbstractEventLoop, _LoopState]] = PerProcess(dict)

    async def run(self, plan: Plan[T]) -> T:
        """Runs a plan that returns one result."""
        streams, result = None, None
        try:
            while True:
                try:
                    effect = plan.send(result)
                except StopIteration as stop:
                    value: T = stop.value
                    return value
                except OutcomeUnknown as error:
                    error._run = error._run or self.run
                    raise
                streams, result = await self._step(effect, streams)
        finally:
            plan.close()
            if streams is not None:
                await streams.close()

    async def iterate(self, plan: Plan[None]) -> AsyncGenerator[Any, None]:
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
                else:
                    streams, result = await self._step(effect, streams)
        finally:
            if streams is not None:
                await streams.close()

    async def give_up(self, hold: Hold, plan: Callable[[], Plan[T]]) -> T:
        """Runs the plan that ends a hold, even if the caller is cancelled."""
        try:
            return await _finish(lambda: self.run(plan()))
        finally:
            (await self.state()).holds.discard(hold)

    async def _sleep(self, effect: Sleep, timers: Timers) -> None:
        turn, sleepers, woken = effect.turn, self._core.turns.get().sleepers, timers.loop.create_future()
        try:
            turn.wake = lambda: timers.call_from_any_thread(resolve, woken)
            sleepers.add(turn)
            if not turn.is_due and not self._core.closed:
                await timers.wait(woken, monotonic() + effect.seconds)
        finally:
            sleepers.discard(turn)

    async def _step(self, effect: object, streams: _Streams | None) -> tuple[_Streams | None, Any]:
        """Performs an effect of a plan with these streams. Returns its new streams, and the result."""
        if isinstance(effect, Receive) and streams is not None:
            # `close` may have missed streams that were being opened.
            return streams, (-1, CLOSED) if self._core.closed else await streams.receive(effect.timeout)
        if not isinstance(effect, Subscribe | Unsubscribe):
            return streams, await self._perform(effect)
        if streams is not None:
            await streams.close()
        if isinstance(effect, Unsubscribe):
            return None, None
        return _Streams(self._core, effect, (await self.state()).streams), None

    async def close(self) -> None:
        self._core.close()
        state = await self.state()
        await _finish(state.close)
        await state.lifetime.aclose()

    async def state(self) -> _LoopState:
        loops, running = self._loops.get(), asyncio.get_running_loop()
        if running not in loops:
            loops[running] = _LoopState(self._core, self.run)
            await anext(loops[running].lifetime)
            for loop in list(loops):
                if loop.is_closed() and (state := loops.pop(loop, None)):
                    for channel in state.pool.drain():
                        await channel.close()
        return loops[running]

    async def _perform(self, effect: object) -> Any:
        if isinstance(effect, Sleep):
            return await self._sleep(effect, (await self.state()).timers)
        if isinstance(effect, Invoke):
            return await _invoke(effect)
        if isinstance(effect, Background):
            state = await self.state()
            return state.start(state.call(effect))
        assert isinstance(effect, Send)
        core, pool = self._core, (await self.state()).pool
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
            discard = pool.should_discard(connection, error, failure)
            return failure
        finally:
            if pool.release(connection, discard):
                await connection.channel.close()
