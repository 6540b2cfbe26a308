"""The plans of writes."""

import random
import threading
import time
from collections.abc import Callable
from typing import Any, TypeVar, cast

from . import _reads
from ._builder import Builder
from ._core import BACKOFF_FIRST, BACKOFF_MAX, RETRY_SECONDS_MIN, Attempts, Scope
from ._effects import EXECUTE, Plan, Sleep
from ._errors import (
    InConflict,
    NotApplied,
    OperationFailed,
    OutcomeUnknown,
    Refused,
    Unavailable,
    UnderstudyError,
    UpdaterFailed,
)
from ._failure import ENDS_SESSION
from ._generated import objects_pb2
from ._generated.types_pb2 import Outcome
from ._routing import call_primary
from ._sessions import RequestId
from ._ttl import Ttl, to_ttl_ms
from ._values import Data, Written, position_of, result_of, to_bytes

T = TypeVar("T")
Updater = Callable[[bytes | None], Data | None]

IDEMPOTENCY_KEY_BYTES_MAX = 255
_FAILED_OPERATIONS = {1: "WRONG_KIND", 2: "OVERFLOW", 3: "TOO_LARGE"}


class Write:
    """One request with its id. `send` can be repeated until the outcome is known."""

    def __init__(self, scope: Scope, builder: Builder, idempotency_key: Data | None) -> None:
        self._scope = scope
        self._core = scope.core
        self._request = objects_pb2.ExecuteRequest(namespace=scope.name)
        self._request.MergeFrom(builder._request)
        self._implied = frozenset(builder._implied)
        self._id: RequestId | None = None
        self._response: objects_pb2.ExecuteResponse | None = None
        # Another process may already have sent a request with the same idempotency key.
        self._attempts = Attempts(may_have_run=idempotency_key is not None)
        if idempotency_key is None:
            self._take_id()
            return
        self._request.idempotency_key = to_bytes("idempotency_key", idempotency_key)
        if not 0 < len(self._request.idempotency_key) <= IDEMPOTENCY_KEY_BYTES_MAX:
            raise ValueError(f"idempotency_key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")

    def send(self, deadline: float) -> Plan[Written]:
        # Any other exception, such as a cancellation, leaves the id open, because the write may still run.
        try:
            self._response = self._response or (yield from self._execute(deadline))
        except OutcomeUnknown as error:
            error.request_id = None if self._id is None else str(self._id)
            raise
        except NotApplied:
            self.release_id()
            raise
        self.release_id()
        return _written(self._response, self._implied)

    def _execute(self, deadline: float) -> Plan[objects_pb2.ExecuteResponse]:
        request, key, may_replace_id = self._request, _smallest_key(self._request), True
        while True:
            try:
                response = yield from call_primary(
                    self._scope, key, EXECUTE, request, deadline, self._attempts
                )
            except UnderstudyError as error:
                if self._id is None or error.reason not in ENDS_SESSION:
                    raise
                self._core.sessions.get().retire(self._id.session, error.metadata.get("table_time_ms", ""))
                if self._attempts.may_have_run or not may_replace_id:
                    raise
                may_replace_id = False
                self._take_id()
                continue
            if response.conflict:
                self._attempts.may_have_run = True
                raise InConflict("a failover cut off the write; see `understudy conflicts list`")
            return cast(objects_pb2.ExecuteResponse, response)

    def _take_id(self) -> None:
        self._id = self._core.sessions.get().take()
        self._request.request_id.client_id = self._id.session.client_id
        self._request.request_id.sequence = self._id.sequence
        self._request.answered_upto = self._id.answered_upto

    def release_id(self) -> None:
        # A forked process can retry its parent's write, but does not own the session.
        if self._id is not None and self._id.owner is self._core.sessions.get():
            self._id.owner.release(self._id)


def commit(scope: Scope, builder: Builder, idempotency_key: Data | None) -> Plan[Written]:
    write = Write(scope, builder, idempotency_key)
    return (yield from _retryable(lambda: write.send(scope.deadline())))


def first_result(scope: Scope, builder: Builder, idempotency_key: Data | None) -> Plan[Any]:
    """Commits one operation without conditions, and returns its result."""
    write = Write(scope, builder, idempotency_key)

    def plan() -> Plan[Any]:
        return (yield from write.send(scope.deadline())).results[0]

    return (yield from _retryable(plan))


def update(scope: Scope, key: Data, function: Updater, name: Data, ttl: Ttl | None) -> Plan[bytes | None]:
    if ttl is not None:
        to_ttl_ms(ttl)
    # The write outlives `plan`, so that a retry learns its outcome before it calls the function again.
    # Concurrent retries share it, and only a failed condition makes room for another write.
    pending: tuple[Write, bytes | None] | None = None
    lock = threading.Lock()

    def plan() -> Plan[bytes | None]:
        nonlocal pending
        deadline, backoff = scope.deadline(), BACKOFF_FIRST
        while True:
            current = pending
            if current is None:
                prepared = yield from _prepare_update(scope, key, function, name, ttl, deadline)
                with lock:
                    current = pending = pending or prepared
                if current is not prepared:
                    prepared[0].release_id()
            write, value = current
            if (yield from write.send(deadline)).applied:
                return value
            with lock:
                if pending is current:
                    pending = None
                elif pending is not None:
                    # Another retry's write decides the outcome, even if the time is up.
                    continue
            if deadline - time.monotonic() < backoff + RETRY_SECONDS_MIN:
                raise Unavailable("other clients kept changing the object until the timeout")
            yield Sleep(random.uniform(0, backoff))
            backoff = min(backoff * 2, BACKOFF_MAX)

    return _retryable(plan)


def _prepare_update(
    scope: Scope, key: Data, function: Updater, name: Data, ttl: Ttl | None, deadline: float
) -> Plan[tuple[Write, bytes | None]]:
    found = yield from _reads.get(scope, key, deadline)
    old = None if found is None else found.get(name)
    if isinstance(old, int):
        raise OperationFailed("update cannot change a counter; use add", "WRONG_KIND", {"operation": "0"})
    builder = Builder().if_absent(key) if found is None else Builder().if_position(key, found.position)
    try:
        result = function(old)
    except OutcomeUnknown as error:
        # The error's `retry` repeats only the function's write, and would never run the update.
        raise UpdaterFailed(f"a write inside the function of update failed: {error}") from error
    if result is None:
        builder.delete(key, name=name)
        return Write(scope, builder if ttl is None else builder.expire(key, ttl), None), None
    new = to_bytes("the function's result", result)
    return Write(scope, builder.put(key, new, name=name, ttl=ttl), None), new


def _smallest_key(request: objects_pb2.ExecuteRequest) -> bytes:
    """Returns the key whose shard receives the request, and coordinates a transaction across shards."""
    keys: list[bytes] = [getattr(op, str(op.WhichOneof("kind"))).key for op in request.ops]
    keys += [condition.key for condition in request.preconditions]
    return min(keys, default=b"")


def _retryable(plan: Callable[[], Plan[T]]) -> Plan[T]:
    """Runs the plan, and lets `OutcomeUnknown.retry` run it again."""
    try:
        return (yield from plan())
    except OutcomeUnknown as error:
        error._plan = lambda: _retryable(plan)
        raise


def _written(response: objects_pb2.ExecuteResponse, implied: frozenset[int]) -> Written:
    outcome = response.outcome
    if outcome.discarded:
        raise Refused("a failover cut off the write, and it was discarded", "DISCARDED")
    if outcome.status == Outcome.STATUS_FAILED:
        reason = _FAILED_OPERATIONS.get(outcome.failed, "")
        index = str(outcome.failed_index - sum(index <= outcome.failed_index for index in implied))
        raise OperationFailed(f"operation {index} failed: {reason}", reason, {"operation": index})
    if outcome.status == Outcome.STATUS_DECLINED:
        raise Refused("the subscribers declined the write")
    if outcome.status not in (Outcome.STATUS_APPLIED, Outcome.STATUS_CONDITION_FAILED):
        raise OutcomeUnknown(f"this version of the library does not know the outcome {outcome.status}")
    applied = outcome.status == Outcome.STATUS_APPLIED
    return Written(
        applied=applied,
        failed_condition=None if applied else outcome.failed_index,
        results=tuple(
            result_of(result) for index, result in enumerate(outcome.results) if index not in implied
        ),
        duplicate=response.duplicate,
        position=position_of(response.pair),
    )
