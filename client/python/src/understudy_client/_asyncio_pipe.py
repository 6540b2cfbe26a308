"""The pipe of the asyncio API. The requests of one turn of the event loop share a message."""

import asyncio
import contextlib
from typing import Any

import grpc
import grpc.aio

from ._asyncio_timers import Timers, resolve
from ._channels import Connection, stub
from ._clock import monotonic
from ._core import Core
from ._effects import EXECUTE_STREAM, Send
from ._pipe import ACCEPT_SECONDS_MAX, IDLE_SECONDS, Pipe


class AsyncioPipe(Pipe[asyncio.Future[Any]]):
    def __init__(self, core: Core, connection: Connection, timers: Timers) -> None:
        super().__init__(core, connection)
        self._timers = timers
        # The writer waits for this future: first for the server's headers, and then for requests.
        self._wake_up = timers.loop.create_future()
        call = stub(connection.channel.stream_stream, EXECUTE_STREAM)(metadata=core.headers())
        self._tasks = [asyncio.create_task(self._read(call)), asyncio.create_task(self._write(call))]
        for task in self._tasks:
            # A task that is cancelled before its start would run no `finally` block.
            task.add_done_callback(lambda _: (self._cancel(), call.cancel()))

    async def send(self, send: Send, deadline: float) -> Any:
        """Returns the response or a `Failure`."""
        future, result = self._timers.loop.create_future(), None
        tag = self._last_tag = self._last_tag + 1
        self._unsent[tag] = send, deadline, future
        if self._is_accepted:
            resolve(self._wake_up)
        try:
            result = await self._timers.wait(future, deadline)
        finally:
            if result is None:
                result = self._withdraw(tag)
        return result

    async def close(self) -> None:
        if tasks := self._cancel():
            await asyncio.wait(tasks)

    def _cancel(self) -> list[asyncio.Task[None]]:
        """Returns the tasks that are still ending. Dropping the others frees the call for a fork."""
        self._end()
        self._tasks = [task for task in self._tasks if task.cancel()]
        return self._tasks

    def _deliver(self, waiter: asyncio.Future[Any], result: object) -> None:
        if not waiter.done():
            waiter.set_result(result)

    async def _read(self, call: Any) -> None:
        try:
            if self._accept(await call.initial_metadata()):
                resolve(self._wake_up)
            while (message := await call.read()) is not grpc.aio.EOF:
                self._on_message(message)
        except grpc.RpcError as error:
            self._end(error)

    async def _write(self, call: Any) -> None:
        timers = self._timers
        await timers.wait(self._wake_up, monotonic() + ACCEPT_SECONDS_MAX)
        used_at = monotonic()
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):
            while self._is_accepted and (self._unsent or self._sent or monotonic() < used_at + IDLE_SECONDS):
                if (batch := self._take_batch()) is not None:
                    await call.write(batch)
                    used_at = monotonic()
                else:
                    self._wake_up = timers.loop.create_future()
                    await timers.wait(self._wake_up, monotonic() + IDLE_SECONDS)
