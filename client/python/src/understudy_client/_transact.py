"""The plan of `transact`, which runs a function until its reads are unchanged at the commit.

The server stores one outcome for an idempotency key, but a call may need several commits. So the call's key
names a chain of server keys, called *slots*. A call moves to the next slot only when it knows that the
current one has had no effect. So at most one slot takes effect, and every later call arrives at that slot.

A shard knows only its own outcomes. So each commit has a condition that always holds, on a key that sorts
first: the *anchor*. It makes one shard the coordinator of all commits of the chain.
"""

import hashlib
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from ._builder import Builder
from ._clock import monotonic
from ._core import Scope
from ._effects import Invoke, Plan
from ._errors import NotApplied, OperationFailed, OutcomeUnknown, Refused, Unavailable
from ._failure import ABOUT_REQUEST
from ._requests import retryable
from ._transaction_run import Run
from ._updates import CONTENDED, back_off, updater_failed
from ._values import Data, Written
from ._writes import Write, to_idempotency_key

T = TypeVar("T")
R = TypeVar("R", bound=Run)

ANCHOR_PREFIX = bytes(16) + b"understudy/"
# The refusals that inconsistent reads can cause.
ABOUT_KEYS = {*ABOUT_REQUEST, "PERMISSION_DENIED"}


@dataclass(frozen=True)
class Transacted(Generic[T]):
    """The outcome of `transact`."""

    value: T | None
    """The function's result. It is None for a duplicate."""
    written: Written | None
    """The commit. It is None if the function wrote nothing, and for a duplicate."""
    duplicate: bool = False
    """True if another call with the same idempotency key has taken effect."""


@dataclass
class _Result:
    """The end of one run. `write` is its commit or probe, as long as the outcome of that is open."""

    run: Run
    value: Any
    error: Exception | None
    write: Write | None = None

    @property
    def commits(self) -> bool:
        return self.error is None and bool(self.run._request.ops)


class _Call:
    """The state outlives the plan, so that a retry first learns the outcome of the last write."""

    def __init__(
        self, scope: Scope, start: Callable[[float], R], function: Callable[[R], Any], key: bytes | None
    ) -> None:
        self._scope = scope
        self._start: Callable[[float], Run] = start
        self._function: Callable[[Any], Any] = function
        self._key = key
        self._slot = 1
        self._anchor = ANCHOR_PREFIX + (key or b"")
        self._has_moved_anchor = False
        # No two calls have the same content, so a call never takes another call's outcome for its own.
        self._nonce = os.urandom(16).hex()
        self._result: _Result | None = None
        self._is_running = threading.Lock()

    def plan(self) -> Plan[Transacted[Any]]:
        if not self._is_running.acquire(blocking=False):
            raise RuntimeError("another retry of this transaction is still running")
        try:
            outcome = yield from self._rounds(self._scope.deadline())
        except NotApplied as error:
            if self._key is None or isinstance(error, OperationFailed) or error.reason in ABOUT_REQUEST:
                raise
            message = f"another call with this idempotency key may have taken effect; the error was {error}"
            raise OutcomeUnknown(message, error.reason, {**error.metadata, "applied": "unknown"}) from None
        finally:
            self._is_running.release()
        if isinstance(outcome, Exception):
            raise updater_failed(outcome) if isinstance(outcome, OutcomeUnknown) else outcome
        return outcome

    def _rounds(self, deadline: float) -> Plan[Transacted[Any] | Exception]:
        failures = 0
        while True:
            result = self._result = self._result or (yield from self._run(deadline))
            if (outcome := (yield from self._conclude(result, deadline))) is not None:
                return outcome
            self._result, failures = None, failures + 1
            yield from back_off(failures, deadline)

    def _run(self, deadline: float) -> Plan[_Result]:
        run = self._start(deadline)
        try:
            value, error = yield Invoke(self._function, run)
        finally:
            run._has_ended = True
        # Inconsistent reads may have led to an invalid request, so that error needs the same check as others.
        if run._failure is not None and run._failure.reason not in ABOUT_KEYS:
            raise run._failure
        return _Result(run, value, run._failure or error)

    def _conclude(self, result: _Result, deadline: float) -> Plan[Transacted[Any] | Exception | None]:
        """The result is None if the function has to run again."""
        if result.commits:
            try:
                written = yield from self._send(result, deadline)
            except Refused as error:
                if error.reason not in ABOUT_KEYS:
                    raise
                result.error, result.write = error, None
            else:
                if written is True:
                    return Transacted(None, None, duplicate=True)
                return Transacted(result.value, written) if written else None
        if result.write is None and not (yield from result.run._is_consistent()):
            return None
        # The effect of an earlier call may be the reason why the function has failed, or written nothing.
        if self._key is not None and (yield from self._send(result, deadline)) is True:
            return Transacted(None, None, duplicate=True)
        return Transacted(result.value, None) if result.error is None else result.error

    def _send(self, result: _Result, deadline: float) -> Plan[Any]:
        """Returns the `Written`, None if it was discarded, or True if another call has taken effect."""
        while True:
            result.write = result.write or self._write(result)
            try:
                written = yield from result.write.send(deadline)
            except (Refused, OutcomeUnknown) as error:
                if self._key is not None and error.reason == "REQUEST_ID_REUSED":
                    if error.first_applied:
                        return True
                    if error.first_applied is None:
                        message = "the servers cannot tell whether an earlier call with this key took effect"
                        metadata = {**error.metadata, "applied": "unknown"}
                        raise OutcomeUnknown(message, error.reason, metadata) from None
                    self._slot += 1
                elif self._key is not None and error.reason == "CROSS_SHARD" and not self._has_moved_anchor:
                    # After a growth or a restore, this outcome is unknown. But every shard has the old slots.
                    self._anchor, self._has_moved_anchor = next(iter(result.run._touched)), True
                elif isinstance(error, OutcomeUnknown):
                    raise
                elif error.reason == "DISCARDED":
                    self._slot += 1
                    return None
                else:
                    raise
            else:
                self._slot += result.commits and not written.applied
                return written
            result.write = None
            if monotonic() >= deadline:
                raise Unavailable(CONTENDED)

    def _write(self, result: _Result) -> Write:
        if self._key is None:
            return Write(self._scope, result.run._to_write(), None)
        keys, anchor = result.run._touched, self._anchor
        lowest = anchor if not self._has_moved_anchor else b""
        if result.commits and min(keys) < lowest:
            message = "FIELD_INVALID: with an idempotency key, a key must not be empty or sort before"
            raise Refused(f"{message} {anchor!r}", "FIELD_INVALID", {"applied": "no", "field": "key"})
        if result.commits:
            builder = result.run._to_write().if_at_least(anchor, 0, name=self._nonce)
        else:
            # This *probe* never applies, but gets the outcome of the slot.
            first = next((key for key in keys if key >= lowest), anchor)
            builder = Builder().get(first)
            # A call from before the setting `transactions` may have used the slot in any of these shards.
            for key in result.run._found:
                if not self._has_moved_anchor and key >= lowest:
                    builder.if_absent(key)
            builder.if_at_least(anchor, 1, name=self._nonce)
        slot = f"{hashlib.sha256(self._key).hexdigest()}/{self._slot}"
        return Write(self._scope, builder, slot, can_lose_response=result.commits)


def transact(
    scope: Scope, start: Callable[[float], R], function: Callable[[R], Any], idempotency_key: Data | None
) -> Plan[Transacted[Any]]:
    """`start` returns the handle for one run, given the deadline."""
    key = None if idempotency_key is None else to_idempotency_key(idempotency_key)
    return retryable(_Call(scope, start, function, key).plan)
