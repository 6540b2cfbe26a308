"""The place from which a watch or a log follower resumes."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from ._values import Position

START = Position(0, 0)
SHARDS_MAX = 4096
# A follower that has to undo more epochs than this reports a gap instead.
EPOCHS_MAX = 8

_POSITION = r"[0-9]{1,19}\.[0-9]{1,19}"
_SHARD = re.compile(rf"([0-9]{{1,4}}):({_POSITION}(?:,{_POSITION}){{0,{EPOCHS_MAX - 1}}})")


@dataclass(frozen=True)
class Cursor:
    """A log position for each shard. Store `str(cursor)`, and restore it with `Cursor.parse`."""

    # Each shard has the last position that was read in each recent epoch, oldest first. The earlier
    # epochs locate the divergence point after a failover. Epoch 0 means that only the version is known.
    _ends: Mapping[int, tuple[Position, ...]] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> "Cursor":
        """Returns the cursor whose `str` is `text`."""
        ends = {}
        for part in text.split(";", SHARDS_MAX - 1) if text else ():
            match = _SHARD.fullmatch(part)
            if match is None:
                raise ValueError(f"{text[:100]!r} is not a cursor")
            ends[int(match[1])] = tuple(Position(*map(int, end.split("."))) for end in match[2].split(","))
        return cls(ends)

    def __str__(self) -> str:
        return ";".join(f"{shard}:{','.join(map(str, ends))}" for shard, ends in sorted(self._ends.items()))

    def position(self, shard: int) -> Position:
        """Returns the position after which the shard's next event comes."""
        return self._ends.get(shard, (START,))[-1]


def advance(cursor: Cursor, shard: int, position: Position) -> Cursor:
    earlier = [end for end in cursor._ends.get(shard, (START,)) if end.epoch < position.epoch]
    return Cursor({**cursor._ends, shard: (*earlier, position)[-EPOCHS_MAX:]})


def restart(cursor: Cursor, shard: int, position: Position) -> Cursor:
    """Moves the cursor across a gap, which makes the shard's earlier positions useless."""
    return Cursor({**cursor._ends, shard: (position,)})


def divergence_point(cursor: Cursor, shard: int, cut: Position) -> Position | None:
    """Returns the last position that was read and is not after `cut`, if the cursor remembers one."""
    shared = [min(end, cut) for end in cursor._ends.get(shard, ()) if end.epoch <= cut.epoch]
    known = [end for end in shared if end.epoch > 0 or end == START]
    return known[-1] if known and known[-1] < cursor.position(shard) else None
