"""The lock of the asyncio API."""

import asyncio

from ._asyncio_driver import AsyncioDriver
from ._core import Scope
from ._errors import LockLost
from ._locks import LockBase
from ._ttl import Ttl
from ._values import Data


class AsyncLock(LockBase):
    """A lock that a task renews in the background. A blocked event loop can lose the lock."""

    def __init__(
        self, driver: AsyncioDriver, scope: Scope, key: Data, ttl: Ttl, timeout: float | None
    ) -> None:
        super().__init__(scope, key, ttl, timeout)
        self._driver = driver
        self._lost = asyncio.Event()
        self._renewal: asyncio.Task[None] | None = None

    @property
    def lost(self) -> asyncio.Event:
        """Is set when the lock is lost. Each acquisition has a new event, and a release does not set it."""
        return self._lost

    async def acquire(self) -> "AsyncLock":
        """Waits for the lock. At the timeout, raises `Unavailable` with the reason LOCK_TIMEOUT."""
        lost = asyncio.Event()
        hold = self._new_hold(lost.set)
        state = await self._driver.state()
        try:
            state.holds.add(hold)
            await self._driver.run(hold.acquire(self._timeout))
            self._renewal = state.start(self._driver.run(hold.renew()))
            # If the client is closed before the task starts, only this check sets the event.
            self._renewal.add_done_callback(lambda task: hold.is_held())
        except (Exception, asyncio.CancelledError):
            await self._driver.give_up(hold, hold.abandon)
            raise
        self._hold, self._lost = hold, lost
        return self

    async def release(self) -> bool:
        """Returns whether the lock was still held. If the cluster is unavailable, the lock expires later."""
        hold, renewal, self._renewal = self._hold, self._renewal, None
        if hold is None or renewal is None:
            return False
        was_held = hold.mark_released()
        renewal.cancel()
        return await self._driver.give_up(hold, lambda: hold.release(was_held))

    async def __aenter__(self) -> "AsyncLock":
        return await self.acquire()

    async def __aexit__(self, exception_type: object, *exception: object) -> None:
        await self.release()
        if exception_type is None and self._acquired().is_lost:
            raise LockLost(f"the lock {self.key!r} was lost before the end of the block", "LOCK_LOST")
