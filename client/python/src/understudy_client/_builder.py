"""Collects the conditions and operations of a transaction."""

from typing import Any, TypeVar

from ._generated import objects_pb2
from ._ttl import Ttl, to_ttl_ms
from ._values import Data, Object, Position, to_bytes, to_counter, to_pair

Self = TypeVar("Self", bound="Operations")


class Operations:
    """The operations of one atomic write. `name` selects a component, and the default is the plain value."""

    def __init__(self) -> None:
        self._request = objects_pb2.ExecuteRequest()
        # An argument `ttl` adds an operation to the request. The caller sees no result at these indexes.
        self._implied: tuple[int, ...] = ()

    def put(self: Self, key: Data, value: Data, *, name: Data | None = None, ttl: Ttl | None = None) -> Self:
        """Replaces the object, or only the named component. The result is whether it existed.

        `ttl` sets the object's time to live. Without it, a replaced object never expires, and a named
        component leaves the time unchanged.
        """
        if name is None:
            return self._operation("put", key, ttl, value=to_bytes("value", value))
        name, value = to_bytes("name", name), to_bytes("value", value)
        return self._operation("set_component", key, ttl, name=name, value=value)

    def delete(self: Self, key: Data, *, name: Data | None = None) -> Self:
        """Removes the object, or only the named component. The result is whether it existed."""
        if name is None:
            return self._operation("delete", key)
        return self._operation("remove_component", key, name=to_bytes("name", name))

    def add(
        self: Self, key: Data, delta: int, *, name: Data = "", ttl: Ttl | None = None, no_result: bool = False
    ) -> Self:
        """Adds to a counter. The result is the new value. `ttl` applies only if the object has none yet.

        With `no_result`, the result is None, and transactions across shards that do nothing else with an
        existing counter do not wait for each other.
        """
        name, delta = to_bytes("name", name), to_counter("delta", delta)
        return self._operation("add", key, ttl, name=name, delta=delta, no_result=no_result)

    def expire(self: Self, key: Data, ttl: Ttl, *, only_if_unset: bool = False) -> Self:
        """Sets or renews the object's time to live. The result is whether the object exists."""
        return self._operation("expire", key, after_ms=to_ttl_ms(ttl), only_if_unset=only_if_unset)

    def persist(self: Self, key: Data) -> Self:
        """Removes the object's time to live. The result is whether the object exists."""
        return self._operation("expire", key)

    def append(self: Self, key: Data, data: Data, *, name: Data = "") -> Self:
        """Appends to the bytes of a component. The result is the new length."""
        return self._operation("append", key, name=to_bytes("name", name), data=to_bytes("data", data))

    def _copy(self) -> "Builder":
        copy = Builder()
        copy._request.CopyFrom(self._request)
        copy._implied = self._implied
        return copy

    def _condition(self: Self, key: Data, **kind: Any) -> Self:
        self._request.preconditions.add(key=to_bytes("key", key), **kind)
        return self

    def _operation(self: Self, kind: str, key: Data, ttl: Ttl | None = None, **fields: Any) -> Self:
        # An invalid `ttl` has to fail first, or the transaction would keep a write that never expires.
        key, after_ms = to_bytes("key", key), None if ttl is None else to_ttl_ms(ttl)
        self._request.ops.add(**{kind: {"key": key, **fields}})
        if after_ms is not None:
            self._implied += (len(self._request.ops),)
            self._request.ops.add(expire={"key": key, "after_ms": after_ms, "only_if_unset": kind == "add"})
        return self


class Builder(Operations):
    """Conditions and operations of one atomic write. The operations run only if all conditions hold.

    The keys must be in one shard, unless the namespace has the setting `--transactions`.
    """

    def if_absent(self: Self, key: Data) -> Self:
        """Requires that the object does not exist."""
        return self._condition(key, absent=True)

    def if_present(self: Self, key: Data) -> Self:
        """Requires that the object exists."""
        return self._condition(key, absent=False)

    def if_position(self: Self, key: Data, position: Position) -> Self:
        """Requires that the object's last write has this position."""
        return self._condition(key, pair=to_pair(position))

    def if_value(self: Self, key: Data, value: Data | int, *, name: Data = "") -> Self:
        """Requires that the component has these bytes, or is a counter with this value."""
        expected: dict[str, int | bytes]
        if isinstance(value, int):
            expected = {"counter": to_counter("value", value)}
        else:
            expected = {"data": to_bytes("value", value)}
        return self._condition(key, component={"name": to_bytes("name", name), "value": expected})

    def if_at_least(self: Self, key: Data, bound: int, *, name: Data = "") -> Self:
        """Requires that the counter is at least `bound`. An absent counter is 0."""
        return self._condition(key, at_least=_bound(name, bound))

    def if_at_most(self: Self, key: Data, bound: int, *, name: Data = "") -> Self:
        """Requires that the counter is at most `bound`. An absent counter is 0."""
        return self._condition(key, at_most=_bound(name, bound))

    def get(self: Self, key: Data) -> Self:
        """Reads the object after the earlier operations. The result is an `Object` or None."""
        return self._operation("get", key)

    def _if_unchanged(self: Self, key: Data, found: Object | None) -> Self:
        return self._condition(key, **({"pair": to_pair(found.position)} if found else {"absent": True}))


def _bound(name: Data, bound: int) -> dict[str, bytes | int]:
    return {"name": to_bytes("name", name), "bound": to_counter("bound", bound)}
