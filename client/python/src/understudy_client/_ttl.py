"""Times to live and expiry times, and their conversion from and to the wire format."""

from datetime import datetime, timedelta, timezone

Ttl = timedelta | float
"""A time to live. A number is in seconds."""

MILLISECOND = timedelta(milliseconds=1)
TTL_MAX = timedelta(days=36_525)
_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def to_ttl_ms(ttl: Ttl) -> int:
    """Rounds up to milliseconds. The result is never 0, which the servers would read as "never expires"."""
    if isinstance(ttl, bool) or not isinstance(ttl, timedelta | int | float):
        raise TypeError(f"ttl must be a timedelta or a number of seconds, not {type(ttl).__name__}")
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else ttl
    if not MILLISECOND.total_seconds() <= seconds <= TTL_MAX.total_seconds():
        raise ValueError(f"ttl must be from 1 millisecond to 100 years, not {seconds} seconds")
    return -(-(ttl if isinstance(ttl, timedelta) else timedelta(seconds=ttl)) // MILLISECOND)


def time_of(unix_ms: int) -> datetime:
    return _EPOCH + unix_ms * MILLISECOND
