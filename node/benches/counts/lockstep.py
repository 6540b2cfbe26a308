"""Runs processes one at a time under a stepped clock, so that their work does not depend on the machine.

In a step the clock advances once, and each process in turn runs until it is idle. A process thus finds all
messages of the others waiting, and its batches have the same sizes on a fast and on an overloaded machine.
"""

import ctypes
import mmap
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from processes import Process, Sandbox, run

STEP_NS = 125_000_000
"""With 64 requests per step, this gives 512 a second: the rate of a free-running cluster under callgrind."""

_PAUSE_SECONDS_MIN = 0.012
"""Longer than POLL_MS of stepped_clock.c."""


class Clock:
    """The clock of all processes that the sandbox starts later. It is real until the first step."""

    def __init__(self, sandbox: Sandbox) -> None:
        library, file = sandbox.directory / "stepped_clock.so", sandbox.directory / "clock"
        source = Path(__file__).with_name("stepped_clock.c")
        run(["cc", "-O2", "-Wall", "-shared", "-fPIC", "-o", str(library), str(source), "-ldl"])
        file.write_bytes(bytes(8))
        with file.open("r+b") as opened:
            self._now_ns = ctypes.c_int64.from_buffer(mmap.mmap(opened.fileno(), 8))
        sandbox.environment |= {"LD_PRELOAD": str(library), "STEPPED_CLOCK": str(file)}

    def advance(self) -> None:
        self._now_ns.value = (self._now_ns.value or time.monotonic_ns()) + STEP_NS


def step(
    clock: Clock, processes: Sequence[Process], on_idle: Callable[[Process], None] | None = None
) -> None:
    """Runs one step of paused processes. `on_idle` is called at the end of each turn, before the pause."""
    clock.advance()
    time.sleep(_PAUSE_SECONDS_MIN)
    for process in processes:
        process.resume()
        process.wait_until_idle()
        if on_idle:
            on_idle(process)
            process.wait_until_idle()
        process.pause()
