"""Assertions, and waits for a state. No assertion compares times, so a slow machine only takes longer."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable

POLL_SECONDS = 0.05
# Some conditions start a process, so polls slow down to this interval.
POLL_SECONDS_MAX = 0.4
# This timeout only turns a hang into a failure. It is far longer than any wait on a busy machine.
HANG_SECONDS = 240
SHOWN_CHARACTERS_MAX = 400


class Violation(Exception):
    """A client has not behaved as a check requires."""


def expect(holds: bool, problem: str) -> None:
    if not holds:
        raise Violation(problem)


def expect_equal(what: str, actual: object, expected: object) -> None:
    if actual != expected:
        shown = [repr(value)[:SHOWN_CHARACTERS_MAX] for value in (actual, expected)]
        raise Violation(f"{what}: got {shown[0]}, expected {shown[1]}")


async def eventually(what: str, condition: Callable[[], bool | Awaitable[bool]]) -> None:
    """Polls until the condition holds."""
    try:
        async with asyncio.timeout(HANG_SECONDS):
            for polls in itertools.count(1):
                holds = condition()
                if holds if isinstance(holds, bool) else await holds:
                    return
                await asyncio.sleep(min(polls * POLL_SECONDS, POLL_SECONDS_MAX))
    except TimeoutError:
        raise Violation(f"timed out waiting until {what}") from None
