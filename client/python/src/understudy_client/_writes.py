"""The plans of writes."""

import contextlib
import copy
from typing import Any

from ._builder import Builder
from ._core import Attempts, Scope
from ._effects import EXECUTE, Plan
from ._errors import InConflict, OperationFailed, OutcomeUnknown, Refused
from ._generated import objects_pb2
from ._generated.types_pb2 import Outcome
from ._requests import Request, retryable
from ._routing import call_primary
from ._values import Data, Written, position_of, result_of, to_bytes

IDEMPOTENCY_KEY_BYTES_MAX = 255
_FAILED_OPERATIONS = {1: "WRONG_KIND", 2: "OVERFLOW", 3: "TOO_LARGE"}
# The generated modules have only messages, and no top-level enums.
_LEVEL_IN_SYNC = 3

# The responses that a test wants this process to lose. Each has a namespace, and may have a key of the write.
responses_to_lose: list[tuple[str, bytes | None]] = []


def take_response_to_lose(namespace: str, keys: list[bytes] | None = None) -> bool:
    """Without `keys`, any entry of the namespace matches."""
    for entry in responses_to_lose.copy():
        if entry[0] == namespace and (keys is None or entry[1] in (None, *keys)):
            # Another thread may have taken the entry.
            with contextlib.suppress(ValueError):
                responses_to_lose.remove(entry)
                return True
    return False


def to_idempotency_key(key: Data) -> bytes:
    encoded = to_bytes("idempotency_key", key)
    if not 0 < len(encoded) <= IDEMPOTENCY_KEY_BYTES_MAX:
        raise ValueError(f"idempotency_key must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes")
    return encoded


class Write(Request):
    """One write, which takes over the builder. `send` can be repeated until the outcome is known."""

    def __init__(
        self,
        scope: Scope,
        builder: Builder,
        idempotency_key: Data | None,
        *,
        can_lose_response: bool = True,
        is_urgent: bool = False,
    ) -> None:
        message = builder._request
        message.namespace, message.site = scope.name, scope.core.settings.site or ""
        # Another process may already have sent a request with the same idempotency key.
        super().__init__(scope, message, Attempts(idempotency_key is not None, (), is_urgent))
        self._implied = builder._implied
        self._can_lose_response = can_lose_response
        if idempotency_key is None:
            self._take_id()
        else:
            message.idempotency_key = to_idempotency_key(idempotency_key)

    @property
    def is_in_sync(self) -> bool:
        """Whether the response says that no failover can orphan the write."""
        return bool(self._response.level == _LEVEL_IN_SYNC)

    def send(self, deadline: float) -> Plan[Written]:
        return _written((yield from self.response(deadline)), self._implied)

    def repetition(self) -> "Write":
        """Returns an urgent write with the same id and content, which may run beside this one."""
        write = copy.copy(self)
        write._message, write._attempts = copy.copy(self._message), Attempts(True, (), True)
        return write

    def _call(self, deadline: float) -> Plan[Any]:
        scope, keys = self._scope, _keys(self._message)
        # The shard of the smallest key receives the request, and coordinates a transaction across shards.
        key = min(keys, default=b"")
        response = yield from call_primary(scope, key, EXECUTE, self._message, deadline, self._attempts)
        if responses_to_lose and self._can_lose_response and take_response_to_lose(scope.name, keys):
            self._attempts.may_have_run = True
            message = "the write may have run; lose_next_response() has dropped its response"
            raise OutcomeUnknown(message, "", {"applied": "unknown"})
        if response.conflict:
            self._attempts.may_have_run = True
            raise InConflict("a failover cut off the write; see `understudy conflicts list`")
        return response


def commit(scope: Scope, builder: Builder, idempotency_key: Data | None) -> Plan[Written]:
    write = Write(scope, builder, idempotency_key)
    return retryable(lambda: write.send(scope.deadline()))


def first_result(scope: Scope, builder: Builder, idempotency_key: Data | None) -> Plan[Any]:
    """Commits one operation without conditions, and returns its result."""
    write = Write(scope, builder, idempotency_key)

    def plan() -> Plan[Any]:
        return (yield from write.send(scope.deadline())).results[0]

    return retryable(plan)


def _keys(request: objects_pb2.ExecuteRequest) -> list[bytes]:
    keys: list[bytes] = [getattr(op, str(op.WhichOneof("kind"))).key for op in request.ops]
    return keys + [condition.key for condition in request.preconditions]


def _written(response: objects_pb2.ExecuteResponse, implied: tuple[int, ...]) -> Written:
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
        not_a_counter=outcome.failed == Outcome.FAILED_OP_WRONG_KIND,
    )
