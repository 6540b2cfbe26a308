"""Starts, pauses and profiles the processes of one measurement, and removes them and their files.

Every wait has a timeout. The kernel kills the processes if this program is killed.
"""

import ctypes
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import callgrind
from errors import CountError

TIMEOUT_SECONDS = 120
"""The limit of any single wait. It is generous, because a busy machine must not fail a measurement."""

_PR_SET_PDEATHSIG = 1
_CACHES = ("--cache-sim=yes", "--I1=32768,8,64", "--D1=32768,8,64", "--LL=524288,8,64")
_POLL_SECONDS_MIN = 0.002
_POLL_SECONDS_MAX = 0.05
_THREAD_STATE = re.compile(r"^(?:State|\w*voluntary_ctxt_switches):\s+(\w+)", re.MULTILINE)


class Process:
    def __init__(self, name: str, directory: Path, popen: "subprocess.Popen[bytes]") -> None:
        self.name = name
        self._directory = directory
        self._popen = popen

    def check_running(self) -> None:
        if self._popen.poll() is not None:
            log = (self._directory / f"{self.name}.log").read_text(errors="replace")
            tail = "\n".join(log.splitlines()[-10:])
            raise CountError(f"{self.name} exited with status {self._popen.returncode}:\n{tail}")

    def pause(self) -> None:
        self._popen.send_signal(signal.SIGSTOP)
        self._wait_for_state("T")

    def resume(self) -> None:
        self._popen.send_signal(signal.SIGCONT)

    def wait_until_idle(self) -> None:
        self._wait_for_state("S")

    def _wait_for_state(self, state: str) -> None:
        """Waits until all threads are in this state at the same time.

        A thread can wake another while the states are being read, so two readings must agree, including
        the numbers of context switches. A thread that waits for the disk is in state D, not S.
        """
        start = time.monotonic()
        while (waited := time.monotonic() - start) < TIMEOUT_SECONDS:
            self.check_running()
            threads = self._thread_states()
            if threads and all(each[:1] == [state] for each in threads) and threads == self._thread_states():
                return
            # Each reading takes processor time, so a long wait polls less often.
            time.sleep(min(max(waited / 8, _POLL_SECONDS_MIN), _POLL_SECONDS_MAX))
        raise CountError(f"{self.name} is still busy after {TIMEOUT_SECONDS} s")

    def _thread_states(self) -> list[list[str]]:
        try:
            threads = Path(f"/proc/{self._popen.pid}/task").iterdir()
            return [_THREAD_STATE.findall((thread / "status").read_text()) for thread in threads]
        except (FileNotFoundError, ProcessLookupError):
            return []  # A thread has just exited.

    def start_counting(self) -> None:
        self._monitor("instrumentation", "on")

    def finish_counting(self) -> list[tuple[str, callgrind.Profile]]:
        """Returns the name and the profile of each thread. A thread that has exited has no name."""
        self._monitor("dump")
        self._monitor("instrumentation", "off")
        scheduler = self._monitor("v.info", "scheduler")
        names = {
            int(number): self._thread_name(thread_id)
            for number, thread_id in re.findall(r"Thread (\d+): status.*\(lwpid (\d+)\)", scheduler)
        }
        profiles = []
        for path in self._directory.glob(f"{self.name}.callgrind.1-*"):
            with path.open(errors="replace") as lines:
                profiles.append((names.get(int(path.name.rpartition("-")[2]), ""), callgrind.parse(lines)))
        if not names or not profiles:
            raise CountError(f"callgrind reported no threads of {self.name}")
        return profiles

    def _thread_name(self, thread_id: str) -> str:
        try:
            return Path(f"/proc/{self._popen.pid}/task/{thread_id}/comm").read_text().strip()
        except (FileNotFoundError, ProcessLookupError):
            return ""

    def _monitor(self, *command: str) -> str:
        return run(["vgdb", _vgdb_prefix(self._directory), f"--pid={self._popen.pid}", *command])


class Sandbox:
    """A temporary directory and the processes that use it."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.directory = directory
        self.environment = _clean_environment()
        self.cleanup = cleanup
        self.simulates_caches = False

    def start(self, name: str, command: Sequence[str], *, profiled: bool = False) -> Process:
        if profiled:
            command = [
                *("valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no"),
                *("--separate-threads=yes", "--fair-sched=yes", _vgdb_prefix(self.directory)),
                *(_CACHES if self.simulates_caches else ()),
                f"--callgrind-out-file={self.directory / name}.callgrind",
                *command,
            ]
        with (self.directory / f"{name}.log").open("wb") as log:
            popen = subprocess.Popen(
                command,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=_die_with_parent,
            )
        self.cleanup.callback(popen.wait)
        self.cleanup.callback(popen.kill)
        return Process(name, self.directory, popen)


@contextmanager
def sandbox() -> Iterator[Sandbox]:
    with TemporaryDirectory(prefix="understudy-counts-") as directory, ExitStack() as cleanup:
        yield Sandbox(Path(directory), cleanup)


def run(command: Sequence[str]) -> str:
    """Runs a command to its end, and returns its standard output."""
    try:
        ended = subprocess.run(
            command,
            env=_clean_environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CountError(f"cannot run {command[0]}: {error}") from error
    if ended.returncode != 0:
        raise CountError(f"`{' '.join(command)}` failed: {ended.stderr.strip()}")
    return ended.stdout


def _clean_environment() -> dict[str, str]:
    """Omits the variables that would change a setting, or send a command to another cluster."""
    prefixes = ("UNDERSTUDY_", "MIMALLOC_", "VALGRIND_OPTS", "TOKIO_", "GLIBC_TUNABLES", "RUST_LOG")
    return {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}


def _vgdb_prefix(directory: Path) -> str:
    return f"--vgdb-prefix={directory}/vgdb"


def _die_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
