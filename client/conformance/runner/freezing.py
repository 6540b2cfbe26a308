"""Freezes a child process."""

import os
import signal


def freeze(pid: int) -> None:
    """Returns when all threads have stopped. They run until the one that got the signal is scheduled."""
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
