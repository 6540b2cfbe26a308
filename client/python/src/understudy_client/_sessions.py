"""Allocates request ids, and tracks which outcomes the servers may forget."""

import os
import threading
import uuid
from dataclasses import dataclass, field
from typing import NamedTuple

from . import _clock

# Servers end a session after a day without writes, and the next write would have an unknown outcome.
IDLE_SECONDS_MAX = 3600
# A shard keeps 10,000 outcomes for each client. A session is replaced long before newer outcomes could
# displace that of an open request.
OPEN_DISTANCE_MAX = 5000


@dataclass
class Session:
    client_id: bytes
    last_sequence: int = 0
    # The keys are the sequence numbers without a known outcome, in ascending order.
    open: dict[int, None] = field(default_factory=dict)

    def answered_upto(self) -> int:
        return next(iter(self.open), self.last_sequence + 1) - 1


class RequestId(NamedTuple):
    owner: "Sessions"
    session: Session
    sequence: int
    answered_upto: int

    def __str__(self) -> str:
        return f"{uuid.UUID(bytes=self.session.client_id)}:{self.sequence}"


class Sessions:
    """The sessions of one client in one process. All methods are thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._current: Session | None = None
        self._used_at = 0.0
        self._clock_offset_ms = 0

    def take(self) -> RequestId:
        """Returns a new request id, which stays open until `release`."""
        with self._lock:
            # The wall clock keeps running while the machine is suspended.
            now = _clock.wall()
            session = self._current
            if (
                session is None
                or abs(now - self._used_at) > IDLE_SECONDS_MAX
                or session.last_sequence - session.answered_upto() >= OPEN_DISTANCE_MAX
            ):
                session = self._current = Session(_uuid7(int(now * 1000) + self._clock_offset_ms))
            self._used_at = now
            session.last_sequence += 1
            session.open[session.last_sequence] = None
            return RequestId(self, session, session.last_sequence, session.answered_upto())

    def release(self, request_id: RequestId) -> None:
        """Records that the request will not be sent again."""
        with self._lock:
            request_id.session.open.pop(request_id.sequence, None)

    def retire(self, session: Session, table_time_ms: str) -> None:
        """Stops using a session that a server refused, and adopts the cluster's time if the error has it."""
        with self._lock:
            if table_time_ms.isdecimal():
                self._clock_offset_ms = int(table_time_ms) - int(_clock.wall() * 1000)
            if self._current is session:
                self._current = None


def _uuid7(unix_ms: int) -> bytes:
    data = bytearray((unix_ms % 2**48).to_bytes(6, "big") + os.urandom(10))
    data[6] = data[6] & 0x0F | 0x70
    data[8] = data[8] & 0x3F | 0x80
    return bytes(data)
