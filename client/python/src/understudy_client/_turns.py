"""The queues in which the calls of one client wait for each other. All methods are thread-safe."""

import bisect
import threading
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any

# The most calls in flight. A call counts once more for each `WEIGHT_BYTES` of its request.
LOAD_MAX = 1024
WEIGHT_BYTES = 32 * 1024


def weight_of(size: int) -> int:
    return 1 + size // WEIGHT_BYTES


class Turn:
    """A place in a queue. While the plan sleeps, its driver sets `wake`."""

    is_due = False
    wake: Callable[[], object] | None = None

    def grant(self) -> None:
        self.is_due = True
        if (wake := self.wake) is not None:
            wake()


class Turns:
    """Call each `leave` method in a `finally` block that covers the corresponding `enter`."""

    def __init__(self) -> None:
        # The garbage collector can end an abandoned call while its thread holds the lock.
        self._lock = threading.RLock()
        self.load = 0
        self._waiting: OrderedDict[Turn, int] = OrderedDict()
        self._lines: dict[Hashable, list[tuple[Any, int, Turn]]] = {}
        # The client's `close` wakes these.
        self.sleepers: set[Turn] = set()

    def enter_flight(self, turn: Turn, weight: int) -> None:
        """The turn is due when its weight fits into the limit, in the order of arrival."""
        with self._lock:
            if self._waiting or self.load + weight > LOAD_MAX:
                self._waiting[turn] = weight
            else:
                self.load, turn.is_due = self.load + weight, True

    def leave_flight(self, turn: Turn, weight: int) -> None:
        with self._lock:
            if turn.is_due:
                self.load -= weight
            else:
                self._waiting.pop(turn, None)
            while self._waiting and self.load + next(iter(self._waiting.values())) <= LOAD_MAX:
                following, its_weight = self._waiting.popitem(last=False)
                self.load += its_weight
                following.grant()

    def has_line(self, name: Hashable) -> bool:
        return name in self._lines

    def enter_line(self, name: Hashable, turn: Turn, rank: Any) -> None:
        """The turn is due when no other turn in the named line has a lower rank."""
        with self._lock:
            line = self._lines.setdefault(name, [])
            bisect.insort(line, (rank, id(turn), turn))
            line[0][2].grant()

    def leave_line(self, name: Hashable, turn: Turn, rank: Any) -> None:
        with self._lock:
            line = self._lines.get(name, [])
            index = bisect.bisect_left(line, (rank, id(turn)))
            if index < len(line) and line[index][2] is turn:
                del line[index]
            if line:
                line[0][2].grant()
            else:
                self._lines.pop(name, None)
