"""Freezes a child process."""

import os
import signal


def freeze(pid: int) -> None:
    """Returns when all threads have stopped. They keep running until the kernel has scheduled the thread that got the signal."""
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
