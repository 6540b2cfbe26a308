"""The timeouts of one event loop. They use the real clock, even if a test has stopped that of the loop."""

import asyncio
import contextlib
import math
import threading
from collections.abc import Callable
from typing import Any

from ._clock import is_faked, monotonic

# Each check scans all deadlines, so checks are at least this many seconds apart for each deadline.
PAUSE_PER_DEADLINE = 2e-6


def resolve(future: asyncio.Future[Any], result: object = None) -> None:
    if not future.done():
        future.set_result(result)


class Timers:
    """All deadlines share one timer, because a timer for each call would be a large part of its cost."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._deadlines: dict[asyncio.Future[Any], float] = {}
        self._due = math.inf
        self._timer: asyncio.TimerHandle | threading.Timer | None = None

    async def wait(self, future: asyncio.Future[Any], deadline: float) -> Any:
        """Returns the future's result. At the deadline, it sets the result None."""
        self._deadlines[future] = deadline
        # A timer of the loop may never fire once its clock is replaced.
        if deadline < self._due or (is_faked() and not isinstance(self._timer, threading.Timer)):
            self._set(min(deadline, self._due))
        try:
            return await future
        finally:
            del self._deadlines[future]
            if not self._deadlines and isinstance(self._timer, threading.Timer):
                self._set(math.inf)

    async def ends_within(self, work: Any, deadline: float) -> bool:
        """Waits for a task or a gRPC call, without cancelling it."""
        ended = self.loop.create_future()
        work.add_done_callback(lambda _: resolve(ended, True))
        return bool(work.done() or await self.wait(ended, deadline))

    def call_from_any_thread(self, callback: Callable[..., object], *arguments: object) -> None:
        if asyncio._get_running_loop() is self.loop:
            callback(*arguments)
            return
        # The loop may be closed.
        with contextlib.suppress(RuntimeError):
            self.loop.call_soon_threadsafe(callback, *arguments)

    def _set(self, due: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if isinstance(self._timer, threading.Timer):
            self._timer.join()
        self._due, self._timer, now = due, None, monotonic()
        if due == math.inf:
            return
        seconds = min(due - now, threading.TIMEOUT_MAX)
        if abs(self.loop.time() - now) < 1:
            self._timer = self.loop.call_later(seconds, self._check)
        else:
            self._timer = threading.Timer(seconds, self.call_from_any_thread, [self._check])
            self._timer.name, self._timer.daemon = "understudy-timer", True
            self._timer.start()

    def _check(self) -> None:
        """Runs early if the loop's clock jumps ahead."""
        now, due = monotonic(), math.inf
        for future, deadline in self._deadlines.items():
            if deadline <= now:
                resolve(future)
            elif deadline < due:
                due = deadline
        self._set(max(due, now + len(self._deadlines) * PAUSE_PER_DEADLINE))
