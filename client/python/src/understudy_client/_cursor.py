"""The place from which a watch or a log follower resumes."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from ._values import Position

START = Position(0, 0)
SHARDS_MAX = 4096
# A follower that has to undo more epochs than this reports a gap instead.
EPOCHS_MAX = 8

_POSITION = r"[0-9]{1,19}\.[0-9]{1,19}"
_NAMESPACE = re.compile(r"([0-9]{1,20})/(.*)")
_SHARD = re.compile(rf"([0-9]{{1,4}}):({_POSITION}(?:,{_POSITION}){{0,{EPOCHS_MAX - 1}}})")


@dataclass(frozen=True)
class Cursor:
    """A log position for each shard. Store `str(cursor)`, and restore it with `Cursor.parse`."""

    # A namespace that is created again under the same name has another id.
    _namespace_id: int
    # A shard's first position is the floor, which is the earliest position that the reader can undo to.
    # Each further one is the last position that was read in an epoch, and helps to locate the divergence
    # point after a failover. Epoch 0 means that only the version is known.
    _ends: Mapping[int, tuple[Position, ...]] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> "Cursor":
        """Returns the cursor whose `str` is `text`."""
        whole = _NAMESPACE.fullmatch(text)
        if whole is None:
            raise ValueError(f"{text[:100]!r} is not a cursor")
        ends = {}
        for part in whole[2].split(";", SHARDS_MAX - 1) if whole[2] else ():
            match = _SHARD.fullmatch(part)
            if match is None:
                raise ValueError(f"{text[:100]!r} is not a cursor")
            ends[int(match[1])] = tuple(Position(*map(int, end.split("."))) for end in match[2].split(","))
        return cls(int(whole[1]), ends)

    def __str__(self) -> str:
        shards = (f"{shard}:{','.join(map(str, ends))}" for shard, ends in sorted(self._ends.items()))
        return f"{self._namespace_id}/{';'.join(shards)}"

    def position(self, shard: int) -> Position:
        """Returns the position after which the shard's next event comes."""
        return self._ends.get(shard, (START,))[-1]


def advance(cursor: Cursor, shard: int, position: Position) -> Cursor:
    floor, *ends = cursor._ends.get(shard, (START,))
    earlier = [end for end in ends if end.epoch < position.epoch]
    kept = (floor,) if position == floor else (floor, *earlier, position)
    return replace(cursor, _ends={**cursor._ends, shard: kept[-EPOCHS_MAX:]})


def restart(cursor: Cursor, shard: int, position: Position) -> Cursor:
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
