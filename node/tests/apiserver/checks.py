"""Assertions, and waiting for conditions."""

import time
from collections.abc import Callable

# Long enough for a development build on a busy machine. Only a failing check waits this long.
TIMEOUT_S = 240


class Failure(Exception):
    """A check has failed."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def require_equal(found: object, expected: object, what: str) -> None:
    if found != expected:
        raise Failure(f"{what}: found {found!r:.300}, expected {expected!r:.300}")


def wait_for(what: str, condition: Callable[[], object]) -> None:
    """Polls until the condition holds. Connection errors are retried, because a server may be starting."""
    deadline = time.monotonic() + TIMEOUT_S
    detail = ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
            detail = ""
        except OSError as error:
            detail = f": {error}"
        time.sleep(0.5)
    raise Failure(f"timed out waiting for {what}{detail}")
