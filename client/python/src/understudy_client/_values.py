"""Objects and write results, and their conversion from and to the wire format."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import NamedTuple

from ._generated import types_pb2
from ._ttl import MILLISECOND, time_of

Data = str | bytes | bytearray | memoryview
"""A key, a name or a value. A string is encoded as UTF-8."""


class Position(NamedTuple):
    """A position in the log of one shard. Later records have greater positions."""

    epoch: int
    version: int

    def __str__(self) -> str:
        return f"{self.epoch}.{self.version}"


@dataclass(frozen=True)
class Object:
    """A key with its components. Each component has bytes or a counter."""

    key: bytes
    components: Mapping[bytes, bytes | int]
    position: Position
    """The position of the last write to the object.

    It is 0.0, which no condition matches, if a transaction across shards wrote and then read the object
    outside the shard of its smallest key.
    """
    expires_at: datetime | None = None
    """The time at which the object expires, on the cluster's clock. None means never."""
    ttl: timedelta | None = field(default=None, compare=False)
    """The remaining time at the moment of the read. Zero means that the object is about to be deleted.

    It is None without `expires_at`, in a transaction's results, and if the node lacks the cluster's time.
    """

    @property
    def value(self) -> bytes | int | None:
        """The plain value, which is the component without a name."""
        return self.components.get(b"")

    def get(self, name: Data) -> bytes | int | None:
        """Returns the value of a component, or None if the component is absent."""
        return self.components.get(to_bytes("name", name))


@dataclass(frozen=True)
class Written:
    """The outcome of a write."""

    applied: bool
    """False if a condition did not hold, so that no operation ran."""
    failed_condition: int | None
    """The index of that condition among the conditions."""
    results: tuple[bool | int | Object | None, ...]
    """One result for each operation, if the write was applied."""
    duplicate: bool
    """True if the request had run before, and this is its first outcome."""
    position: Position
    not_a_counter: bool = False
    """True if the failed condition is a bound that found bytes instead of a counter."""

    def __bool__(self) -> bool:
        return self.applied


def to_bytes(what: str, data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"{what} must be str or bytes, not {type(data).__name__}")


def to_counter(what: str, number: int) -> int:
    if isinstance(number, bool) or not isinstance(number, int):
        raise TypeError(f"{what} must be int, not {type(number).__name__}")
    if not -(2**63) <= number < 2**63:
        raise ValueError(f"{what} must fit into a signed 64-bit number")
    return number


def to_pair(position: Position) -> types_pb2.Pair:
    return types_pb2.Pair(epoch=position.epoch, version=position.version)


def position_of(pair: types_pb2.Pair) -> Position:
    return Position(pair.epoch, pair.version)


def value_of(value: types_pb2.Value) -> bytes | int:
    return value.counter if value.HasField("counter") else value.data


def object_of(stored: types_pb2.Object) -> Object:
    components = {component.name: value_of(component.value) for component in stored.components}
    expires_at = time_of(stored.expires_at_ms) if stored.HasField("expires_at_ms") else None
    ttl = stored.ttl_ms * MILLISECOND if stored.HasField("ttl_ms") else None
    return Object(stored.key, components, position_of(stored.pair), expires_at, ttl)


def object_or_none(found: types_pb2.ObjectOrAbsent) -> Object | None:
    return object_of(found.object) if found.HasField("object") else None


def result_of(result: types_pb2.OpResult) -> bool | int | Object | None:
    if result.HasField("object"):
        return object_or_none(result.object)
    if result.HasField("existed"):
        return result.existed
    return result.counter if result.HasField("counter") else result.length
