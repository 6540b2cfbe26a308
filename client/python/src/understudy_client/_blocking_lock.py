"""The lock of the blocking API."""

import threading

from . import _background
from ._blocking_driver import BlockingDriver
from ._core import Scope
from ._errors import LockLost
from ._locks import LockBase
from ._runtime import check_streams_work
from ._ttl import Ttl
from ._values import Data


class Lock(LockBase):
    """A lock that a thread renews in the background. Each thread or process needs its own `Lock`."""

    def __init__(
        self, driver: BlockingDriver, scope: Scope, key: Data, ttl: Ttl, timeout: float | None
    ) -> None:
        super().__init__(scope, key, ttl, timeout)
        self._driver = driver
        self._lost = threading.Event()
        self._renewal: _background.Renewal | None = None

    @property
    def lost(self) -> threading.Event:
        """Is set when the lock is lost. Each acquisition has a new event, and a release does not set it."""
        return self._lost

    def acquire(self) -> "Lock":
        """Waits for the lock. At the timeout, raises `Unavailable` with the reason LOCK_TIMEOUT."""
        check_streams_work()
        lost = threading.Event()
        hold = self._new_hold(lost.set)
        try:
            self._driver.holds.get().add(hold)
            self._driver.run(hold.acquire(self._timeout))
            self._renewal = self._driver.start_renewal(hold.renew(), on_cancel=hold.is_held)
            self._hold, self._lost = hold, lost
        except BaseException:
            hold.mark_released()
            self._driver.give_up(hold, hold.abandon)
            raise
        return self

    def release(self) -> bool:
        """Returns whether the lock was still held. If the cluster is unavailable, the lock expires later."""
        hold, renewal, self._renewal = self._hold, self._renewal, None
        if hold is None or renewal is None:
            return False
        was_held = hold.mark_released()
        renewal.cancel()
        return self._driver.give_up(hold, lambda: hold.release(was_held))

    def __enter__(self) -> "Lock":
        return self.acquire()

    def __exit__(self, exception_type: object, *exception: object) -> None:
        self.release()
        if exception_type is None and self._acquired().is_lost:
            raise LockLost(f"the lock {self.key!r} was lost before the end of the block", "LOCK_LOST")
