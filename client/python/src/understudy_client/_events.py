"""The events of watches, log followers and mirrors."""

import uuid
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime

from ._cursor import Cursor
from ._generated import objects_pb2, types_pb2
from ._sharding import shard_of
from ._ttl import time_of
from ._values import Data, Object, Position, to_bytes, value_of


@dataclass(frozen=True)
class ComponentChange:
    """The change of one component. The value None means that the component is absent."""

    name: bytes
    old: bytes | int | None
    new: bytes | int | None
    added: int | None
    """The delta of an addition. If it is set, `old` and `new` have no meaning."""
    appended_at: int | None
    """The length before an append. If it is set, `new` has only the appended bytes."""


@dataclass(frozen=True)
class ObjectChange:
    """The changes of one object."""

    key: bytes
    components: tuple[ComponentChange, ...]
    """The changed components. There are none if only the time to live has changed."""
    old_expires_at: datetime | None = None
    expires_at: datetime | None = None
    """The object's expiry time after the change. None means never, or that the object was deleted."""


@dataclass(frozen=True)
class Change:
    """One write has changed these objects."""

    shard: int
    position: Position
    objects: tuple[ObjectChange, ...]
    cursor: Cursor
    expired: bool = False
    """True if the objects were deleted because their time to live was over."""
    merged: bool = False
    """True if an orphan was merged into objects that had changed since. Only a follower sets it."""
    across_shards: bool = False
    """True if the change is this shard's part of a transaction across shards."""
    transaction_id: str | None = None
    """The request id that all parts of such a transaction have. It is None for other changes."""
    parts: int | None = None
    """The number of that transaction's parts. `follow(all_parts=True)` also yields those without changes."""


@dataclass(frozen=True)
class Undo:
    """A failover has orphaned the shard's changes after the position `after`. The reader has to undo them."""

    shard: int
    after: Position
    cursor: Cursor


@dataclass(frozen=True)
class Gap:
    """Changes of the shard are missing, so the reader has to read the objects again."""

    shard: int
    cursor: Cursor


@dataclass(frozen=True)
class Progress:
    """Only the cursor has advanced."""

    cursor: Cursor


@dataclass(frozen=True)
class Page:
    """A mirror has loaded these objects of the shard. The application adds them to its copy."""

    shard: int
    objects: tuple[Object, ...]
    cursor: Cursor


@dataclass(frozen=True)
class Reset:
    """The application has to remove the shard's objects from its copy. The mirror then loads them again."""

    shard: int
    cursor: Cursor
    _shard_count: int = field(repr=False)

    def covers(self, key: Data) -> bool:
        """Whether the key is in the shard."""
        return shard_of(to_bytes("key", key), self._shard_count) == self.shard


@dataclass(frozen=True)
class Loaded:
    """The copy of a mirror has the objects of all shards."""

    cursor: Cursor


MirrorEvent = Page | Change | Reset | Loaded | Progress


def changes_of(changes: Iterable[types_pb2.ObjectChange], prefix: bytes) -> tuple[ObjectChange, ...]:
    """Converts the changes of keys with the prefix, and omits objects that were only read."""
    return tuple(
        _object_change(change)
        for change in changes
        if change.key.startswith(prefix)
        and (change.components or change.old_expires_at_ms or change.expires_at_ms or change.touched)
    )


def transaction_id_of(change: objects_pb2.WatchResponse.Change | types_pb2.LogRecord) -> str | None:
    if not change.across_shards:
        return None
    return f"{uuid.UUID(bytes=change.request_id.client_id)}:{change.request_id.sequence}"


def _object_change(change: types_pb2.ObjectChange) -> ObjectChange:
    return ObjectChange(
        key=change.key,
        components=tuple(map(_component_change, change.components)),
        old_expires_at=time_of(change.old_expires_at_ms) if change.HasField("old_expires_at_ms") else None,
        expires_at=time_of(change.expires_at_ms) if change.HasField("expires_at_ms") else None,
    )


def _component_change(change: types_pb2.ComponentChange) -> ComponentChange:
    return ComponentChange(
        name=change.name,
        old=value_of(change.old) if change.HasField("old") else None,
        new=value_of(change.new) if change.HasField("new") else None,
        added=change.added if change.HasField("added") else None,
        appended_at=change.appended_at if change.HasField("appended_at") else None,
    )
