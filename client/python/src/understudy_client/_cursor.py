"""The place from which a watch, a log follower or a mirror resumes."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TypeVar

from ._values import Position

START = Position(0, 0)
SHARDS_MAX = 4096
# A follower that has to undo more epochs than this reports a gap instead.
EPOCHS_MAX = 8

_POSITION = r"[0-9]{1,19}\.[0-9]{1,19}"
_NAMESPACE = re.compile(r"([0-9]{1,20})(?:-([1-9][0-9]{0,3}))?/(.*)")
_SHARD = re.compile(rf"([0-9]{{1,4}}):({_POSITION}(?:,{_POSITION}){{0,{EPOCHS_MAX - 1}}})")
_MIRROR = re.compile(r"mirror/([0-9]{1,20})/([0-9a-f]{8})/(.*)")
_HEX = r"(?:[0-9a-f]{2})"
_MIRROR_SHARD = re.compile(rf"([0-9]{{1,4}}):({_POSITION})(?::({_HEX}*):({_HEX}+))?")

C = TypeVar("C", bound="Cursor")


@dataclass(frozen=True)
class Cursor:
    """A log position for each shard. Store `str(cursor)`, and restore it with `Cursor.parse`."""

    # A namespace gets another id if it grows, or is created again under the same name.
    _namespace_id: int
    # A shard's first position is the floor, which is the earliest position that the reader can undo to.
    # Each further one is the last position that was read in an epoch, and helps to locate the divergence
    # point after a failover. Epoch 0 means that only the version is known.
    _ends: Mapping[int, tuple[Position, ...]] = field(default_factory=dict)
    # The number of shards to which a follower's `shards` refers, or 0 if the namespace has not grown since.
    _selected_from: int = field(default=0, kw_only=True, repr=False)

    @classmethod
    def parse(cls, text: str) -> "Cursor":
        """Returns the cursor whose `str` is `text`."""
        if mirror := _MIRROR.fullmatch(text):
            return _parse_mirror(mirror)
        whole = _NAMESPACE.fullmatch(text)
        if whole is None:
            raise ValueError(f"{text[:100]!r} is not a cursor")
        ends = {}
        for part in whole[3].split(";", SHARDS_MAX - 1) if whole[3] else ():
            match = _SHARD.fullmatch(part)
            if match is None:
                raise ValueError(f"{text[:100]!r} is not a cursor")
            ends[int(match[1])] = tuple(Position(*map(int, end.split("."))) for end in match[2].split(","))
        return cls(int(whole[1]), ends, _selected_from=int(whole[2] or 0))

    def __str__(self) -> str:
        shards = (f"{shard}:{','.join(map(str, ends))}" for shard, ends in sorted(self._ends.items()))
        suffix = f"-{self._selected_from}" if self._selected_from else ""
        return f"{self._namespace_id}{suffix}/{';'.join(shards)}"

    def position(self, shard: int) -> Position:
        """Returns the position after which the shard's next event comes."""
        return self._ends.get(shard, (START,))[-1]


@dataclass(frozen=True)
class MirrorCursor(Cursor):
    """The state of a mirror's copy. It has one position for each shard whose load has begun."""

    _prefix_crc: int = 0
    # The last loaded key and the next page's token, for each shard whose load is not complete.
    _loading: Mapping[int, tuple[bytes, bytes]] = field(default_factory=dict)

    def __str__(self) -> str:
        entries = (
            ":".join([str(shard), str(ends[-1]), *(part.hex() for part in self._loading.get(shard, ()))])
            for shard, ends in sorted(self._ends.items())
        )
        return f"mirror/{self._namespace_id}/{self._prefix_crc:08x}/{';'.join(entries)}"


def _parse_mirror(whole: re.Match[str]) -> MirrorCursor:
    ends, loading, previous = {}, {}, -1
    for part in whole[3].split(";", SHARDS_MAX - 1) if whole[3] else ():
        match = _MIRROR_SHARD.fullmatch(part)
        if match is None or int(match[1]) <= previous:
            raise ValueError(f"{whole[0][:100]!r} is not a cursor")
        shard = previous = int(match[1])
        ends[shard] = (Position(*map(int, match[2].split("."))),)
        if match[4]:
            loading[shard] = bytes.fromhex(match[3]), bytes.fromhex(match[4])
    return MirrorCursor(int(whole[1]), ends, int(whole[2], 16), loading)


def checked(cursor: Cursor) -> Cursor:
    """Returns the argument of a watch or a follower."""
    if not isinstance(cursor, Cursor):
        raise TypeError(f"cursor must be a Cursor, not {type(cursor).__name__}; see Cursor.parse")
    if isinstance(cursor, MirrorCursor):
        raise ValueError("the cursor belongs to a mirror, so a watch or a follower cannot resume from it")
    return cursor


def with_page(cursor: MirrorCursor, shard: int, at: Position, last_key: bytes, token: bytes) -> MirrorCursor:
    """Records a page of the shard. An empty token completes the load."""
    loading = {other: place for other, place in cursor._loading.items() if other != shard}
    if token:
        loading[shard] = last_key, token
    return replace(restart(cursor, shard, at), _loading=loading)


def without_shard(cursor: MirrorCursor, shard: int) -> MirrorCursor:
    ends = {other: end for other, end in cursor._ends.items() if other != shard}
    return replace(with_page(cursor, shard, START, b"", b""), _ends=ends)


def advance(cursor: C, shard: int, position: Position) -> C:
    if isinstance(cursor, MirrorCursor):
        # A mirror never undoes changes, so it needs no earlier positions.
        return restart(cursor, shard, position)
    floor, *ends = cursor._ends.get(shard, (START,))
    earlier = [end for end in ends if end.epoch < position.epoch]
    kept = (floor,) if position == floor else (floor, *earlier, position)
    return replace(cursor, _ends={**cursor._ends, shard: kept[-EPOCHS_MAX:]})


def restart(cursor: C, shard: int, position: Position) -> C:
    """Moves the cursor across a gap, which makes the shard's earlier positions useless."""
    return replace(cursor, _ends={**cursor._ends, shard: (position,)})


def divergence_point(cursor: Cursor, shard: int, cut: Position) -> Position | None:
    """Returns the last position that was read and is not after `cut`, unless it is below the floor."""
    ends = cursor._ends.get(shard, (START,))
    shared = [min(end, cut) for end in ends if end.epoch <= cut.epoch]
    known = [end for end in shared if end.epoch > 0 or end == START]
    # The versions are compared, because the floor's epoch may be unknown.
    if not known or known[-1].version < ends[0].version:
        return None
    return known[-1] if known[-1] < cursor.position(shard) else None
