"""Keeps calls in flight, in threads or in tasks, and measures their rate and cost after a warm-up."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

CALLERS = 16
WARM_UP_SHARE = 0.2
VALUE = bytes(256)


class Measured(NamedTuple):
    per_second: float
    cpu_us: float
    """The CPU time of this process for each call."""


def key(caller: int, number: int) -> bytes:
    return b"%d/%d" % (caller, number)


def in_threads(
    call: Callable[[bytes], object], seconds: float, keys: int, callers: int = CALLERS
) -> Measured:
    """Each caller cycles through this many keys of its own."""

    def repeat(caller: int, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            call(key(caller, count % keys))
            count += 1
        return count

    with ThreadPoolExecutor(callers) as threads:
        for length in (seconds * WARM_UP_SHARE, seconds):
            start, cpu = time.monotonic(), time.process_time()
            calls = sum(threads.map(repeat, range(callers), [start + length] * callers))
        return _measured(calls, start, cpu)


async def in_tasks(
    call: Callable[[bytes], Awaitable[object]], seconds: float, keys: int, callers: int = CALLERS
) -> Measured:
    """Like `in_threads`, with asyncio."""

    async def repeat(caller: int, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            await call(key(caller, count % keys))
            count += 1
        return count

    for length in (seconds * WARM_UP_SHARE, seconds):
        start, cpu = time.monotonic(), time.process_time()
        counts = await asyncio.gather(*(repeat(caller, start + length) for caller in range(callers)))
    return _measured(sum(counts), start, cpu)


def _measured(calls: int, start: float, cpu: float) -> Measured:
    return Measured(calls / (time.monotonic() - start), (time.process_time() - cpu) / calls * 1e6)
