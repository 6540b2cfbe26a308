"""Runs programs, and waits for conditions. The test's PID namespace ends all processes when the test ends."""

import subprocess
import time
from collections.abc import Callable
from pathlib import Path

TIMEOUT_S = 300


class Failure(Exception):
    """A check has failed."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the output of a command that has to succeed."""
    # The margin lets a command report its own timeout.
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S + 30)
    require(done.returncode == 0, f"{' '.join(map(str, command))}: status {done.returncode}: {done.stderr}")
    return done.stdout


def spawn(log: str, *command: str | Path) -> subprocess.Popen[bytes]:
    with open(f"logs/{log}.log", "ab") as output:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        require(time.monotonic() < deadline, f"timed out waiting for {what}")
        time.sleep(0.3)
