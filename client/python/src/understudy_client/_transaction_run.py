"""One run of the function of `transact`: the objects that it has read, and its buffered writes."""

import dataclasses
import itertools
from collections.abc import Iterable
from typing import Any, TypeVar

from . import _reads
from ._builder import Builder, Operations
from ._clock import monotonic
from ._core import Scope
from ._cursor import START
from ._effects import Plan
from ._errors import OperationFailed, Refused, Unavailable, UnderstudyError
from ._ttl import Ttl
from ._updates import CONTENDED
from ._values import Data, Object, object_or_none, to_bytes

Self = TypeVar("Self", bound="Run")

# Each key becomes a condition, and an idempotency key needs one more.
KEYS_MAX = 999
GETS_PER_VALIDATION = 1024


class Run(Operations):
    def __init__(self, scope: Scope, deadline: float) -> None:
        super().__init__()
        self._scope = scope
        self._deadline = deadline
        self._has_ended = False
        # The keys in the order of their first use, each with the indexes of its operations.
        self._touched: dict[bytes, list[int]] = {}
        self._found: dict[bytes, Object | None] = {}
        self._read_calls = 0
        self._cached_gets = itertools.count(1)
        # A failed read ends the run, even if the function catches the error.
        self._failure: UnderstudyError | None = None

    def _operation(self: Self, kind: str, key: Data, ttl: Ttl | None = None, **fields: Any) -> Self:
        self._check_running()
        index = len(self._request.ops)
        super()._operation(kind, key, ttl, **fields)
        self._touched.setdefault(to_bytes("key", key), []).append(index)
        return self

    def _get_many(self, keys: Iterable[Data]) -> Plan[list[Object | None]]:
        self._check_running()
        encoded = _reads.encode_keys(keys)
        for key in encoded:
            self._touched.setdefault(key, [])
        try:
            if missing := [key for key in dict.fromkeys(encoded) if key not in self._found]:
                yield from self._load(missing)
            # Inconsistent reads can send a function into an endless loop that needs no request.
            is_due = not missing and next(self._cached_gets) % GETS_PER_VALIDATION == 0
            is_outdated = is_due and not (yield from self._is_consistent())
        except UnderstudyError as error:
            self._failure = self._failure or error
            raise
        if is_outdated or (is_due and monotonic() >= self._deadline):
            raise Unavailable(CONTENDED)
        return [self._with_own_writes(key) for key in encoded]

    def _load(self, keys: list[bytes]) -> Plan[None]:
        self._check_count(keys)
        objects = yield from self._read(keys)
        self._check_running()
        # Concurrent reads may have added keys.
        self._check_count(keys)
        self._read_calls += 1
        for key, found in zip(keys, objects, strict=True):
            self._found.setdefault(key, found)

    def _is_consistent(self) -> Plan[bool]:
        """Whether all reads show one moment."""
        keys = list(self._found)
        try:
            return self._read_calls <= 1 or (yield from self._are_unchanged(keys))
        except Refused as error:
            if error.reason != "TOO_LARGE":
                raise
        # An unchanged position holds since the first read. So the moment is that of the absent objects.
        absent = [key for key in keys if self._found[key] is None]
        for group in (absent, *([key] for key in keys if self._found[key] is not None)):
            if group and not (yield from self._are_unchanged(group)):
                return False
        return True

    def _are_unchanged(self, keys: list[bytes]) -> Plan[bool]:
        pairs = zip(map(self._found.get, keys), (yield from self._read(keys)), strict=True)
        return all((old and old.position) == (new and new.position) for old, new in pairs)

    def _to_write(self) -> Builder:
        """Returns the buffered writes, on condition that no object has changed since it was read."""
        builder = self._copy()
        for key, found in self._found.items():
            builder._if_unchanged(key, found)
        return builder

    def _read(self, keys: list[bytes]) -> Plan[list[Object | None]]:
        response = yield from _reads.read(self._scope, keys, self._deadline)
        return [object_or_none(found) for found in response.objects]

    def _check_running(self) -> None:
        if self._has_ended:
            raise RuntimeError("the handle of a transaction works only until its function returns")

    def _check_count(self, keys: list[bytes]) -> None:
        if len(self._found) + sum(key not in self._found for key in keys) > KEYS_MAX:
            metadata = {"applied": "no", "field": "keys", "limit": str(KEYS_MAX)}
            raise Refused(f"TOO_LARGE: a transaction reads at most {KEYS_MAX} keys", "TOO_LARGE", metadata)

    def _with_own_writes(self, key: bytes) -> Object | None:
        found = self._found[key]
        components = dict(found.components) if found else {}
        for index in self._touched[key]:
            if reason := _apply(self._request.ops[index], components):
                shown = str(index - sum(implied < index for implied in self._implied))
                raise OperationFailed(f"operation {shown} failed: {reason}", reason, {"operation": shown})
        if not components:
            return None
        stored = found or Object(key, {}, START)
        return dataclasses.replace(stored, components=dict(sorted(components.items())))


def _apply(op: Any, components: dict[bytes, Any]) -> str | None:
    """Changes the components as the servers would. Returns the reason if the operation fails."""
    kind = op.WhichOneof("kind")
    fields = getattr(op, kind)
    if kind in ("put", "delete"):
        components.clear()
    if kind in ("put", "set_component"):
        components[getattr(fields, "name", b"")] = fields.value
    elif kind == "remove_component":
        components.pop(fields.name, None)
    elif kind in ("add", "append"):
        operand = fields.delta if kind == "add" else fields.data
        old = components.get(fields.name, type(operand)())
        if type(old) is not type(operand):
            return "WRONG_KIND"
        components[fields.name] = new = old + operand
        if kind == "add" and not -(2**63) <= new < 2**63:
            return "OVERFLOW"
    return None
