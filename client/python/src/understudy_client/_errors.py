"""The exceptions of the library. Each class says whether the write may have run."""

from collections.abc import Callable, Mapping
from typing import Any


class UnderstudyError(Exception):
    """A call failed. `reason` and `metadata` are those of the server's last error, or else empty."""

    def __init__(self, message: str, reason: str = "", metadata: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        self.metadata = dict(metadata or {})

    @property
    def first_applied(self) -> bool | None:
        """With the reason REQUEST_ID_REUSED, whether the first write under the key took effect.

        It is None if the server does not know or does not say.
        """
        return {"yes": True, "no": False}.get(self.metadata.get("first_applied", ""))


class NotApplied(UnderstudyError):
    """The call has changed nothing, and never will."""


class Refused(NotApplied):
    """The request is invalid or not allowed, so the same request would fail again."""


class Unavailable(NotApplied):
    """The cluster could not serve the request in time. A later call may succeed."""


class OperationFailed(NotApplied):
    """An operation does not fit the stored object.

    `reason` is WRONG_KIND, OVERFLOW or TOO_LARGE, and `metadata["operation"]` is the operation's index.
    """


class UpdaterFailed(UnderstudyError):
    """The function of `modify`, `update` or `transact` raised `OutcomeUnknown`, which is the `__cause__`.

    The update has not been applied, but the function's own write may have run.
    """


class LockLost(UnderstudyError):
    """A lock was lost before the end of its `with` block, so another holder may have run concurrently."""


class OutcomeUnknown(UnderstudyError):
    """The write may have run, or may still run. Calling the method again could apply it twice."""

    request_id: str | None = None
    """The id for the command `understudy request`. It is None for a write with an idempotency key."""

    # The core sets the first of these fields, and the driver sets the second.
    _plan: Callable[[], Any] | None = None
    _run: Callable[[Any], Any] | None = None

    def retry(self) -> Any:
        """Sends the same request under the same id, and returns the result of the original method.

        With an `AsyncClient`, the result has to be awaited.
        """
        if self._plan is None or self._run is None:
            raise RuntimeError("only the original exception can be retried, not a copy of it")
        return self._run(self._plan())

    def __reduce__(self) -> tuple[Any, ...]:
        # Worker pools pickle exceptions, but a client cannot be pickled.
        return type(self), (str(self), self.reason, self.metadata), {"request_id": self.request_id}


class OutcomeExpired(OutcomeUnknown):
    """The servers no longer know whether the write ran. It will not run now, and only the data can show."""


class InConflict(OutcomeUnknown):
    """A failover orphaned the write, and the operator has to decide whether it takes effect."""
