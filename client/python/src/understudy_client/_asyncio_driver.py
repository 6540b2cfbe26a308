"""Runs plans with `grpc.aio`."""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Coroutine
from typing import Any, TypeVar

from ._asyncio_loop import LoopState, Streams
from ._asyncio_timers import Timers, resolve
from ._clock import monotonic
from ._core import CLOSED, Core
from ._effects import (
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
from ._locks import Hold
from ._process import PerProcess

T = TypeVar("T")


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
        self._loops: PerProcess[dict[asyncio.AbstractEventLoop, LoopState]] = PerProcess(dict)

    async def run(self, plan: Plan[T]) -> T:
        """Runs a plan that returns one result."""
        streams, result = None, None
        try:
            state = self._loops.get().get(asyncio.get_running_loop()) or await self.state()
            while True:
                try:
                    effect = plan.send(result)
                except StopIteration as stop:
                    value: T = stop.value
                    return value
                except OutcomeUnknown as error:
                    error._run = error._run or self.run
                    raise
                if isinstance(effect, Send):
                    result = await state.send(effect)
                else:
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

    async def _step(self, effect: object, streams: Streams | None) -> tuple[Streams | None, Any]:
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
        return Streams(self._core, effect, await self.state()), None

    async def close(self) -> None:
        self._core.close()
        state = await self.state()
        await _finish(state.close)
        await state.lifetime.aclose()

    async def state(self) -> LoopState:
        loops, running = self._loops.get(), asyncio.get_running_loop()
        if running not in loops:
            loops[running] = LoopState(self._core, self.run)
            await anext(loops[running].lifetime)
            for loop in list(loops):
                if loop.is_closed() and (state := loops.pop(loop, None)):
                    for connection in state.pool.drain():
                        await connection.channel.close()
        return loops[running]

    async def _perform(self, effect: object) -> Any:
        if isinstance(effect, Sleep):
            return await self._sleep(effect, (await self.state()).timers)
        if isinstance(effect, Invoke):
            return await _invoke(effect)
        state = await self.state()
        if isinstance(effect, Background):
            return state.start(state.call(effect))
        assert isinstance(effect, Send)
        return await state.send(effect)
