"""The plans that read an object, call the application's function, and write if the object is unchanged."""

import enum
import random
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, TypeVar

from . import _reads
from ._builder import Builder
from ._clock import monotonic
from ._core import BACKOFF_FIRST, BACKOFF_MAX, CLOSED, RETRY_SECONDS_MIN, Scope, error_for
from ._effects import Plan, Sleep
from ._errors import OperationFailed, OutcomeUnknown, Unavailable, UpdaterFailed
from ._requests import retryable
from ._ttl import Ttl, to_ttl_ms
from ._turns import Turn
from ._values import Data, Object, Written, to_bytes, to_counter
from ._writes import Write

T = TypeVar("T")
R = TypeVar("R")

CONTENDED = "other calls kept changing the objects until the timeout"
# A call inside the function of another call must not queue behind that one.
_is_nested = ContextVar("is_nested", default=False)


class Modification(enum.Enum):
    """The results of the function of `modify` that are not values."""

    KEEP = "KEEP"
    DELETE = "DELETE"


KEEP: Final = Modification.KEEP
"""Makes `modify` write nothing."""
DELETE: Final = Modification.DELETE
"""Makes `modify` delete the object with all its components."""

Updater = Callable[[bytes | None], Data | None]
# The first alternative is the released type, which the check of the API compares literally.
Modifier = (
    Callable[[Object | None], Data | Modification] | Callable[[Object | None], Data | int | Modification]
)


def update(scope: Scope, key: Data, function: Updater, name: Data, ttl: Ttl | None) -> Plan[bytes | None]:
    def decide(found: Object | None, builder: Builder) -> bytes | None:
        old = None if found is None else found.get(name)
        if isinstance(old, int):
            raise OperationFailed("update cannot change a counter; use add", "WRONG_KIND", {"operation": "0"})
        result = function(old)
        if result is None:
            builder.delete(key, name=name)
            if ttl is not None:
                builder.expire(key, ttl)
            return None
        new = to_bytes("the function's result", result)
        builder.put(key, new, name=name, ttl=ttl)
        return new

    _check(name, ttl)
    return _read_and_write(scope, key, decide, lambda value, written: value)


def modify(scope: Scope, key: Data, function: Modifier, name: Data, ttl: Ttl | None) -> Plan[Written | None]:
    def decide(found: Object | None, builder: Builder) -> None:
        result = function(found)
        if result is DELETE:
            builder.delete(key)
        elif result is not KEEP:
            _set(builder, key, name, None if found is None else found.get(name), result, ttl)

    _check(name, ttl)
    return _read_and_write(scope, key, decide, lambda value, written: written)


def _set(
    builder: Builder, key: Data, name: Data, old: bytes | int | None, new: object, ttl: Ttl | None
) -> None:
    """Adds the operations that change a component's value, but not its kind."""
    if isinstance(new, bool) or not isinstance(new, Data | int):
        raise TypeError(f"the function must return str, bytes, int, KEEP or DELETE, not {type(new).__name__}")
    if old is not None and isinstance(old, int) != isinstance(new, int):
        kind = "a counter, so return an int" if isinstance(old, int) else "bytes, so return str or bytes"
        message = f"WRONG_KIND: modify keeps the kind of a value, and this one is {kind}"
        raise OperationFailed(message, "WRONG_KIND", {"operation": "0"})
    if not isinstance(new, int):
        builder.put(key, new, name=name, ttl=ttl)
        return
    delta = to_counter("the function's result", new) - (old if isinstance(old, int) else 0)
    # The difference of two counters may need 65 bits.
    while not -(2**63) <= delta < 2**63:
        step = 2**63 - 1 if delta > 0 else -(2**63)
        builder.add(key, step, name=name)
        delta -= step
    builder.add(key, delta, name=name)
    if ttl is not None:
        builder.expire(key, ttl)


def back_off(failures: int, deadline: float) -> Plan[None]:
    """Pauses after a number of rounds whose reads were outdated, or fails if the time is up."""
    backoff = min(BACKOFF_FIRST * 2.0 ** min(failures - 1, 16), BACKOFF_MAX)
    if deadline - monotonic() < backoff + RETRY_SECONDS_MIN:
        raise Unavailable(CONTENDED)
    yield Sleep(random.uniform(0, backoff))


def updater_failed(cause: OutcomeUnknown) -> UpdaterFailed:
    """The `retry` of the cause repeats only the function's own write, and would never finish the call."""
    error = UpdaterFailed(f"a write inside the function failed: {cause}")
    error.__cause__ = cause
    return error


def _check(name: Data, ttl: Ttl | None) -> None:
    to_bytes("name", name)
    if ttl is not None:
        to_ttl_ms(ttl)


def _read_and_write(
    scope: Scope,
    key: Data,
    decide: Callable[[Object | None, Builder], T],
    finish: Callable[[T, Written | None], R],
) -> Plan[R]:
    """`decide` adds the operations, if any. `finish` makes the result from its last value and the write."""
    # The write outlives `plan`, so that a retry learns its outcome before it calls the function again.
    # Concurrent retries share it, and only a failed condition makes room for another write.
    pending: tuple[Write | None, T] | None = None
    lock = threading.Lock()

    def prepare(deadline: float) -> Plan[tuple[Write | None, T]]:
        found = yield from _reads.get(scope, key, deadline)
        builder, token = Builder()._if_unchanged(key, found), _is_nested.set(True)
        try:
            value = decide(found, builder)
        except OutcomeUnknown as error:
            raise updater_failed(error) from error
        finally:
            _is_nested.reset(token)
        return Write(scope, builder, None) if builder._request.ops else None, value

    def plan() -> Plan[R]:
        turns, turn, deadline = scope.core.turns.get(), Turn(), scope.deadline()
        line, is_queued = ("update", scope.name, to_bytes("key", key)), False

        def queue(is_contended: bool) -> Plan[None]:
            """A client's calls take turns on a contended key. Otherwise each write would fail the rest."""
            nonlocal is_queued
            if not is_queued and (is_contended or turns.has_line(line)) and not _is_nested.get():
                is_queued = True
                turns.enter_line(line, turn, deadline)
                yield Sleep(deadline - monotonic() - RETRY_SECONDS_MIN, turn)
                if not turn.is_due:
                    raise error_for(CLOSED, None) if scope.core.closed else Unavailable(CONTENDED)

        try:
            return (yield from rounds(deadline, queue))
        finally:
            turns.leave_line(line, turn, deadline)

    def rounds(deadline: float, queue: Callable[[bool], Plan[None]]) -> Plan[R]:
        nonlocal pending
        failures = 0
        while True:
            if pending is None:
                yield from queue(failures > 0)
            current = pending
            if current is None:
                prepared = yield from prepare(deadline)
                with lock:
                    current = pending = pending or prepared
                if current is not prepared and prepared[0] is not None:
                    prepared[0].release_id()
            write, value = current
            written = None if write is None else (yield from write.send(deadline))
            if written is None or written.applied:
                return finish(value, written)
            with lock:
                if pending is current:
                    pending = None
                elif pending is not None:
                    # Another retry's write decides the outcome, even if the time is up.
                    continue
            failures += 1
            yield from back_off(failures, deadline)

    return retryable(plan)
