"""Runs commands and servers in the current directory."""

import signal
import subprocess
from pathlib import Path

from checks import TIMEOUT_S, require


def run(*command: str) -> str:
    """Returns the output of a command that has to succeed."""
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=TIMEOUT_S + 30)
    require(done.returncode == 0, f"{' '.join(command)}: status {done.returncode}: {done.stderr}")
    return done.stdout


class Process:
    """A background process that appends its output to NAME.log."""

    def __init__(self, name: str, *command: str) -> None:
        self._log = Path(f"{name}.log")
        self._command = command
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            self._child = subprocess.Popen(self._command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def require_running(self) -> None:
        require(self._child.poll() is None, f"{self._command[0]} has exited; see {self._log}")

    def has_logged(self, text: str) -> bool:
        self.require_running()
        return text in self._log.read_text(errors="replace")

    def interrupt(self) -> int:
        """Sends the signal of Ctrl-C, and returns the exit status."""
        self._child.send_signal(signal.SIGINT)
        return self._child.wait(TIMEOUT_S)

    def kill(self) -> None:
        self._child.kill()
        self._child.wait()
