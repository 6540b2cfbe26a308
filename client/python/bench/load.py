"""Keeps 16 calls in flight, in threads or in tasks, and measures their rate after a warm-up."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor

CALLERS = 16
WARM_UP_SECONDS = 0.3
VALUE = bytes(256)


def key(caller: int, number: int) -> bytes:
    return b"%d/%d" % (caller, number)


def in_threads(call: Callable[[bytes], object], seconds: float, keys: int) -> float:
    """Returns the calls per second. Each caller cycles through this many keys of its own."""

    def repeat(caller: int, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            call(key(caller, count % keys))
            count += 1
        return count

    with ThreadPoolExecutor(CALLERS) as threads:
        for length in (WARM_UP_SECONDS, seconds):
            start = time.monotonic()
            calls = sum(threads.map(repeat, range(CALLERS), [start + length] * CALLERS))
        return calls / (time.monotonic() - start)


async def in_tasks(call: Callable[[bytes], Awaitable[object]], seconds: float, keys: int) -> float:
    """Like `in_threads`, with asyncio."""

    async def repeat(caller: int, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            await call(key(caller, count % keys))
            count += 1
        return count

    for length in (WARM_UP_SECONDS, seconds):
        start = time.monotonic()
        counts = await asyncio.gather(*(repeat(caller, start + length) for caller in range(CALLERS)))
    return sum(counts) / (time.monotonic() - start)
