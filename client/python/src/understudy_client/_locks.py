"""The plans of a lock. The lock is an object with a time to live, whose plain value names the owner."""

import contextlib
import copy
import enum
import math
import os
import random
from collections.abc import Callable

from . import _clock
from ._builder import Builder
from ._clock import monotonic
from ._core import BACKOFF_MAX, CLOSED, RETRY_SECONDS_MIN, Scope, error_for
from ._cursor import START
from ._effects import Plan, Sleep
from ._errors import OperationFailed, OutcomeUnknown, Refused, Unavailable, UnderstudyError
from ._failure import ENDS_SESSION, Failure
from ._lock_queue import Step, Waiter
from ._process import process_id
from ._ttl import Ttl, to_ttl_ms
from ._turns import Turn
from ._values import Data, Position, Written, to_bytes
from ._writes import Write

TTL_MS_MIN = 100
# The lock counts as held for this share of its time to live. The rest allows for clocks of different speed.
HELD_SHARE = 0.9
RENEWAL_SHARE = 1 / 3
# Timers stop while the machine is suspended, so the holder reads the wall clock this often.
CLOCK_CHECK_SECONDS = 1.0
# After a release, the first waiter has this time to take the lock. If it is dead, the object expires.
HAND_OVER_SECONDS = 1.0
# A call that runs out of time this soon after another holder was seen is no sign of an outage.
BLOCKED_SECONDS = 1.0


class _Removal(enum.Enum):
    """The result of an attempt to remove an owner or a waiter."""

    DONE = enum.auto()
    # The lock had another owner or none.
    NOT_OWNER = enum.auto()
    NO_RESPONSE = enum.auto()


def _start_stopwatch() -> Callable[[], float]:
    """The monotonic clock stops while the machine is suspended, so the wall clock counts too."""
    start, wall_start = monotonic(), _clock.wall()
    return lambda: max(monotonic() - start, _clock.wall() - wall_start)


class Hold:
    """One acquisition of a lock, from the wait to the release."""

    def __init__(self, scope: Scope, key: bytes, ttl: float, on_lost: Callable[[], None]) -> None:
        self.owner = ""
        self.token = START
        self.is_lost = False
        self.is_released = False
        self._scope = scope
        self._key = key
        self._ttl = ttl
        self._on_lost = on_lost
        self._process = process_id()
        # Returns the time since the first attempt of the last successful acquisition or renewal.
        self._age: Callable[[], float] = lambda: math.inf
        # Whether the object may exist with this owner.
        self._may_be_stored = False
        self._waiter: Waiter | None = None
        # Whether the object may have the waiter's component.
        self._may_be_queued = False
        # The waiters of one client take turns, so that only the first one follows the log.
        self._turn = Turn()
        self._line = "lock", scope.name, key
        self._is_in_sync = False
        self._is_acquired = False
        # The acquisition or join that is on its way, or was interrupted.
        self._open_write: Write | None = None

    def is_held(self) -> bool:
        if self._process != process_id():
            return False
        if not self.is_released and (self._held_seconds() <= 0 or self._scope.core.closed):
            self._lose()
        return not self.is_lost and not self.is_released

    def acquire(self, timeout: float | None) -> Plan[None]:
        """If this plan fails or is interrupted, the caller has to run `abandon`."""
        core, turns = self._scope.core, self._scope.core.turns.get()
        deadline = monotonic() + (math.inf if timeout is None else timeout)
        # A short timeout limits the wait for another holder, but leaves time for the first write.
        first_try = self._scope.timeout if timeout == 0 else core.settings.attempt_timeout
        calls_deadline = max(deadline, monotonic() + first_try)
        try:
            while True:
                cause = None
                try:
                    if (yield from self._contend(deadline, calls_deadline)):
                        self._is_acquired = True
                        return
                except UnderstudyError as error:
                    if _is_final(error) and not core.closed:
                        raise Refused(str(error), error.reason, error.metadata) from None
                    cause = error
                    yield from self._disown()
                    yield _pause(deadline)
                if core.closed:
                    raise error_for(CLOSED, None)
                if monotonic() >= deadline:
                    raise self._timeout_error(timeout, cause) from cause
        finally:
            if self._waiter is not None:
                turns.leave_line(self._line, self._turn, self._waiter.ticket)

    def renew(self) -> Plan[None]:
        """Renews the lock until it is released or lost."""
        try:
            while self.is_held():
                if (pause := self._ttl * RENEWAL_SHARE - self._age()) > 0:
                    yield Sleep(min(pause, CLOCK_CHECK_SECONDS))
                    continue
                try:
                    if not (yield from self._renew_once(self._held_until())):
                        return
                except UnderstudyError:
                    yield _pause(self._held_until())
        finally:
            if not self.is_released:
                self._lose()

    def mark_released(self) -> bool:
        """Ends the renewals, and returns whether the lock was held. The caller then runs `release`."""
        was_held = self.is_held()
        self.is_released = True
        return was_held

    def close(self) -> Plan[bool]:
        """Like `abandon`, when the client closes. A holder learns of the loss before another can begin."""
        if not self._is_acquired:
            # The waiter's write may still be on its way, so the waiter has to clean up again afterwards.
            return copy.copy(self).abandon()
        if not self.is_released:
            self._lose()
        return self.abandon()

    def release(self, was_held: bool) -> Plan[bool]:
        if (yield from self._disown()) is _Removal.NOT_OWNER and was_held:
            self._lose()
        yield from self.abandon()
        return was_held and not self.is_lost

    def abandon(self) -> Plan[bool]:
        """Tries to remove the owner and the waiter. Returns whether the cluster responded.

        If this plan is interrupted, it can run again.
        """
        has_responded = (yield from self._disown()) is not _Removal.NO_RESPONSE
        if self._may_be_queued and self._waiter is not None and self._process == process_id():
            if has_responded:
                removal = Builder().delete(self._key, name=self._waiter.name)
                has_responded = (yield from self._clean_up(removal)) is not _Removal.NO_RESPONSE
            self._may_be_queued = False
        return has_responded

    def _disown(self) -> Plan[_Removal]:
        """Removes this owner from the object, if it may be stored."""
        if self._process != process_id():
            return _Removal.NOT_OWNER
        if (write := self._open_write) is not None:
            # A removal could overtake that write, unless it has an outcome first.
            with contextlib.suppress(UnderstudyError):
                yield from write.repetition().send(self._clean_up_deadline())
            self._open_write = None
        if not self._may_be_stored:
            return _Removal.NOT_OWNER
        removal = self._if_owned().delete(self._key, name="").expire(self._key, HAND_OVER_SECONDS)
        result = yield from self._clean_up(removal)
        self._may_be_stored = False
        return result

    def _clean_up(self, builder: Builder) -> Plan[_Removal]:
        try:
            written = yield from self._send(builder, self._clean_up_deadline(), is_urgent=True)
        except UnderstudyError:
            return _Removal.NO_RESPONSE
        return _Removal.DONE if written.applied else _Removal.NOT_OWNER

    def _clean_up_deadline(self) -> float:
        """The object expires by itself, so a longer attempt would gain little."""
        return monotonic() + min(self._ttl, self._scope.core.settings.attempt_timeout)

    def _contend(self, deadline: float, calls_deadline: float) -> Plan[bool]:
        """Takes the next step towards the lock, and returns whether it is held."""
        waiter, step = self._waiter, Step.TRY
        if waiter is not None:
            if not self._turn.is_due:
                yield Sleep(deadline - monotonic(), self._turn)
                return False
            if (due := (yield from waiter.next_step(deadline, calls_deadline))) is None:
                return False
            step = due
        if step is not Step.JOIN:
            written = yield from self._claim(waiter if step is Step.TAKE else None, calls_deadline)
            if written.applied or step is Step.TAKE or monotonic() >= deadline:
                return written.applied
            if waiter is None:
                waiter = self._waiter = Waiter(self._scope, self._key, written.position)
                self._scope.core.turns.get().enter_line(self._line, self._turn, waiter.ticket)
        if waiter is not None and waiter.may_join:
            yield from self._join(waiter, calls_deadline)
        return False

    def _join(self, waiter: Waiter, deadline: float) -> Plan[None]:
        key, self._may_be_queued, waiter.blocked_at = self._key, True, monotonic()
        builder = (
            Builder().if_present(key).if_at_most(key, 0, name=waiter.name).put(key, "", name=waiter.name)
        )
        try:
            yield from self._send(builder, deadline)
        except OperationFailed:
            # The queue is full.
            pass
        except Refused as error:
            # An old cluster has no bounds. The waiter then gets the lock only when the object is absent.
            waiter.may_join = self._may_be_queued = not _is_final(error)

    def _claim(self, waiter: Waiter | None, deadline: float) -> Plan[Written]:
        """Creates the object, or takes it over for the first waiter. If that applies, the lock is held."""
        key, age = self._key, _start_stopwatch()
        self.owner, self._may_be_stored = os.urandom(16).hex(), True
        if waiter is None:
            builder = Builder().if_absent(key).put(key, self.owner, ttl=self._ttl)
        else:
            # A bound holds for an absent plain value, but not for an owner.
            builder = Builder().if_present(key).if_at_most(key, 0).put(key, self.owner, name="")
            builder.delete(key, name=waiter.name).expire(key, self._ttl)
        try:
            written = yield from self._send(builder, deadline)
        except UnderstudyError as error:
            self._may_be_stored = isinstance(error, OutcomeUnknown)
            raise
        self._may_be_stored = written.applied
        if not self._is_in_sync:
            message = "a failover could give this lock to two holders"
            message = f"NOT_ALLOWED: {message}; create the namespace with the mode in_sync"
            raise Refused(message, "NOT_ALLOWED", {"applied": "no"})
        if written.applied:
            self.token, self._age, self._may_be_queued = written.position, age, False
            # After a late response, the first renewal in the background would have too little time, or none.
            is_fresh = age() < self._ttl * 2 * RENEWAL_SHARE
            is_owner = is_fresh or (yield from self._renew_once(monotonic() + self._ttl, is_new=True))
            if not is_owner or self._held_seconds() <= 0 or self._scope.core.closed:
                raise Unavailable("the response came too late for the lock's ttl", "DEADLINE_PASSED")
        return written

    def _timeout_error(self, timeout: float | None, cause: UnderstudyError | None) -> Unavailable:
        """The reason is LOCK_TIMEOUT only if another holder was the obstacle."""
        message = f"the lock {self._key!r} was not acquired within {timeout} s"
        is_blocked = self._waiter is not None and monotonic() - self._waiter.blocked_at < BLOCKED_SECONDS
        if cause is None or (is_blocked and cause.reason in ("", "DEADLINE_PASSED")):
            return Unavailable(f"LOCK_TIMEOUT: {message}", "LOCK_TIMEOUT", {"applied": "no"})
        return Unavailable(f"{message}: {cause}", cause.reason, {**cause.metadata, "applied": "no"})

    def _renew_once(self, deadline: float, *, is_new: bool = False) -> Plan[bool]:
        age, builder = _start_stopwatch(), self._if_owned().expire(self._key, self._ttl)
        written = yield from self._send(builder, deadline, self._ttl * RENEWAL_SHARE, is_urgent=True)
        # A lock that the application has got stays lost after its time, even if a renewal succeeds later.
        if not written.applied or not (is_new or self.is_held()):
            return False
        self._age = age
        return True

    def _send(
        self, builder: Builder, deadline: float, round_seconds: float = math.inf, *, is_urgent: bool = False
    ) -> Plan[Written]:
        """Sends a write under one id until its outcome is known or the deadline passes, and frees the id.

        `round_seconds` limits each call, so that one silent node cannot use all the time.
        """
        scope = self._scope
        write = Write(scope, builder, None, can_lose_response=False, is_urgent=is_urgent)
        if not is_urgent:
            self._open_write = write
        try:
            while True:
                until = min(deadline, scope.deadline(), monotonic() + round_seconds)
                try:
                    written = yield from write.send(until)
                    self._is_in_sync, self._open_write = write.is_in_sync, None
                    return written
                except OutcomeUnknown as error:
                    is_hopeless = type(error) is not OutcomeUnknown or _is_final(error) or scope.core.closed
                    if is_hopeless or monotonic() + RETRY_SECONDS_MIN >= deadline:
                        raise
                # A call that ends before its time, such as one without managers, must not cause a busy loop.
                yield _pause(min(until, deadline - RETRY_SECONDS_MIN))
        except UnderstudyError as error:
            if not (scope.core.closed and isinstance(error, OutcomeUnknown)):
                self._open_write = None
            raise
        finally:
            write.release_id()

    def _if_owned(self) -> Builder:
        return Builder().if_value(self._key, self.owner)

    def _held_seconds(self) -> float:
        return self._ttl * HELD_SHARE - self._age()

    def _held_until(self) -> float:
        return monotonic() + self._held_seconds()

    def _lose(self) -> None:
        self.is_lost = True
        self._on_lost()


class LockBase:
    """The parts of a lock that both APIs share."""

    def __init__(self, scope: Scope, key: Data, ttl: Ttl, timeout: float | None) -> None:
        self._scope = scope
        self._key = to_bytes("key", key)
        self._ttl = to_ttl_ms(ttl) / 1000
        if to_ttl_ms(ttl) < TTL_MS_MIN:
            raise ValueError(f"the ttl of a lock must be at least {TTL_MS_MIN} ms, not {self._ttl} seconds")
        if isinstance(timeout, bool) or not isinstance(timeout, int | float | None):
            raise TypeError(f"timeout must be a number of seconds or None, not {type(timeout).__name__}")
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"timeout must not be negative, but is {timeout}")
        self._timeout = timeout
        self._hold: Hold | None = None

    @property
    def key(self) -> bytes:
        """The key of the lock's object."""
        return self._key

    @property
    def owner(self) -> str:
        """The object's value. With `if_value(lock.key, lock.owner)`, a transaction requires the lock."""
        return self._acquired().owner

    @property
    def token(self) -> Position:
        """The fencing token, which is greater for each later holder."""
        return self._acquired().token

    @property
    def held(self) -> bool:
        """Whether the lock is held now. A lock that was lost stays lost."""
        return self._hold is not None and self._hold.is_held()

    def _acquired(self) -> Hold:
        if self._hold is None:
            raise RuntimeError("the lock has not been acquired")
        return self._hold

    def _new_hold(self, on_lost: Callable[[], None]) -> Hold:
        if self._hold is not None and not self._hold.is_released:
            raise RuntimeError("the lock is not reentrant; release it before the next acquisition")
        return Hold(self._scope, self._key, self._ttl, on_lost)


def _is_final(error: UnderstudyError) -> bool:
    """Whether a new attempt at the lock would fail in the same way."""
    if error.reason in ENDS_SESSION or isinstance(error, Unavailable):
        return False
    return not isinstance(error, OutcomeUnknown) or Failure("UNAVAILABLE", "", error.reason).is_final


def _pause(deadline: float) -> Sleep:
    return Sleep(max(min(random.uniform(RETRY_SECONDS_MIN, BACKOFF_MAX), deadline - monotonic()), 0))
