"""Runs parts in their lanes, and shows the output of each part in one piece."""

import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from plan import Lane, Part
from results import Result

SKIPPED_STATUS = 77
TIMEOUT_STATUS = 124
SKIPPED_PREFIX = "SKIPPED: "
POLL_SECONDS = 0.1
# The time that a stopped part gets to stop its servers, and to remove its mounts and networks.
STOP_SECONDS = 15


class Job:
    """A started part, whose processes are in a process group of their own."""

    def __init__(self, part: Part, logs: Path, minutes_max: float) -> None:
        self.part = part
        self.log = logs / f"{part.name}.log"
        self._started = time.monotonic()
        self._shown_bytes = 0
        command = ["timeout", "-k", str(STOP_SECONDS), f"{minutes_max}m"]
        command += [sys.executable, "-I", "-S", str(Path(__file__).with_name("subreaper.py"))]
        command += ["nice", "-n", "19"] if part.lane is Lane.BACKGROUND else []
        command += ["bash", ".ci/parts", part.name, *part.arguments]
        # A suite that calls make must not inherit the FLAGS of `make everything`.
        env = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "FLAGS")}
        self.log.write_text(f"\n=== {part.name}\n")
        with self.log.open("a") as log:
            # A new session would not do: Linux shares the processors equally among sessions, despite `nice`.
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env, preexec_fn=os.setpgrp
            )

    def result(self) -> Result | None:
        """Returns the result if the part has ended."""
        cpu_before = _cpu_seconds_of_ended_children()
        status = self._process.poll()
        if status is None:
            return None
        times = time.monotonic() - self._started, _cpu_seconds_of_ended_children() - cpu_before
        lines = self.log.read_text(errors="replace").splitlines()
        skips = [line.removeprefix(SKIPPED_PREFIX) for line in lines if line.startswith(SKIPPED_PREFIX)]
        if status == 0:
            return Result("passed", *times, [f"skipped: {reason}" for reason in skips])
        if status == SKIPPED_STATUS and skips:
            return Result("skipped", *times, skips)
        cause = "timed out" if status == TIMEOUT_STATUS else f"exit status {status}"
        return Result("failed", *times, [f"{cause}; see {self.log}"])

    def show_new_output(self) -> None:
        with self.log.open("rb") as log:
            log.seek(self._shown_bytes)
            self._shown_bytes += sys.stdout.buffer.write(log.read())
        sys.stdout.buffer.flush()

    def stop(self) -> None:
        """Ends the processes of the part that still run."""
        deadline = time.monotonic() + STOP_SECONDS
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGTERM)
            while time.monotonic() < deadline:
                self._process.poll()
                os.killpg(self._process.pid, 0)
                time.sleep(POLL_SECONDS)
            os.killpg(self._process.pid, signal.SIGKILL)


def _cpu_seconds_of_ended_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


class Runner:
    def __init__(
        self, logs: Path, minutes_max: float, test_jobs: int, on_result: Callable[[str, Result], None]
    ) -> None:
        self._logs = logs
        self._minutes_max = minutes_max
        self._test_jobs = test_jobs
        self._on_result = on_result
        self._pending: list[Part] = []
        self._running: list[Job] = []
        # The output of the first job is shown as it arrives. The others wait until that job has ended.
        self._unshown: list[Job] = []
        self._verdicts: dict[str, str] = {}
        self.interrupted = False

    def interrupt(self, *_: object) -> None:
        self.interrupted = True

    def run(self, parts: list[Part], keep_going: bool) -> None:
        """Reports one result for each part, also after a failure or an interruption."""
        self._pending = list(parts)
        try:
            while (self._pending or self._running) and not self.interrupted:
                self._start_ready_parts()
                time.sleep(POLL_SECONDS)
                self._collect_results()
                self._show_output()
                if "failed" in self._verdicts.values() and not keep_going:
                    break
        finally:
            for job in self._running:
                job.stop()
        # The output of the failed part comes last.
        for job in sorted(self._unshown, key=lambda job: self._verdicts.get(job.part.name) == "failed"):
            job.show_new_output()
        reason = "the run was interrupted" if self.interrupted else "another part failed"
        for part in [job.part for job in self._running] + self._pending:
            self._report(part, Result("skipped", notes=[reason]))

    def _start_ready_parts(self) -> None:
        for part in list(self._pending):
            busy = [job.part.lane for job in self._running]
            if Lane.ALONE in busy or (part.lane is Lane.ALONE and busy):
                return
            build = self._verdicts.get(part.needs) if part.needs else "passed"
            jobs_max = self._test_jobs if part.lane is Lane.TESTS else 1
            if build is None or busy.count(part.lane) >= jobs_max:
                continue
            self._pending.remove(part)
            if build == "passed":
                job = Job(part, self._logs, self._minutes_max)
                self._running.append(job)
                self._unshown.append(job)
            else:
                self._report(part, Result("skipped", notes=[f"{part.needs} {build}"]))

    def _collect_results(self) -> None:
        for job in list(self._running):
            if result := job.result():
                job.stop()
                self._running.remove(job)
                self._report(job.part, result)

    def _show_output(self) -> None:
        while self._unshown:
            self._unshown[0].show_new_output()
            if self._unshown[0] in self._running:
                return
            self._unshown.pop(0)
            self._unshown.sort(key=lambda job: (job in self._running, job.part.lane is Lane.BACKGROUND))

    def _report(self, part: Part, result: Result) -> None:
        self._verdicts[part.name] = result.verdict
        self._on_result(part.name, result)
