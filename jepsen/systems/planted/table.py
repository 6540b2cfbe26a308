"""Runs the harness against each planted bug and the correct server, and prints how often it was right.

`make planted-bugs` runs this script.
"""

import argparse
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from bugs import Bug

HARNESS = "understudy-jepsen"
FOUND_PERCENT_MIN = 90
RUN_TIMEOUT_SECONDS = 600
# The names for results in results.json that are not findings of a checker.
CRASH = "crash"
NOT_RECOVERED = "not recovered"
RECOVERY_UNKNOWN = "recovery unknown"
FEW_WRITES = "almost no write"
LOCK_MODEL = shlex.join(["python3", "-BS", os.path.relpath(Path(__file__).with_name("lock_model.py"))])
LOCK = f"--env OBJECT=lock --clients 3 --model-command {shlex.quote(LOCK_MODEL)}"


@dataclass(frozen=True)
class Case:
    bug: Bug
    workload: str
    faults: str
    # The finding that the run must have. Without one, the run must pass.
    finding: str | None = None
    flags: str = ""
    # The exit statuses that go with the finding.
    statuses: tuple[int, ...] = (1,)


def custom(model: str) -> str:
    return f"--env OBJECT={model} --model {model}"


BUGS = [
    Case("no-sync", "set", "power-all", "lost"),
    Case("early-ack", "set", "partition-primary", "lost"),
    Case("replay-twice", "counter", "kill-primary", "too-high", "--env UNSENT=info"),
    Case("retry-twice", "append", "delay,duplicate", "duplicate-elements"),
    Case("stale-reads", "register", "partition-primary", "not linearizable", "--time 16s"),
    Case("dirty-reads", "append", "partition-primary", "incompatible-order", "--consistency read-committed"),
    Case("lost-replica", "counter", "kill-one", "lost-add", "--stale-reads"),
    Case("lost-replica", "append", "kill-one", "lost-append", "--consistency serializable"),
    Case("false-failure", "append", "partition-primary", "G1a"),
    Case("lost-update", "bank", "partition-primary", "wrong-total"),
    Case("write-skew", "append", "delay", "G2-item", "--consistency serializable --time 30s"),
    Case("stale-leader", "set", "partition-primary", "lost"),
    Case("split-brain", "register", "partition-primary", "not linearizable"),
    Case("crash-loop", "register", "none", CRASH),
    Case("stores-nothing", "custom", "kill-primary", "not-linearizable", custom("kv")),
    Case("stuck-queue", "custom", "kill-all", NOT_RECOVERED, custom("queue")),
    Case("stuck-lock", "custom", "kill-all", RECOVERY_UNKNOWN, LOCK, statuses=(3, 4)),
    Case("locked-keys", "register", "kill-all", NOT_RECOVERED),
    Case("locked-keys", "append", "kill-one", NOT_RECOVERED),
    Case("refused-cas", "register", "kill-all", NOT_RECOVERED),
    Case("read-only-replica", "set", "kill-one", NOT_RECOVERED),
    Case("starved-writes", "counter", "kill-primary", FEW_WRITES, "--rate 120", statuses=(4,)),
]

# Together the cases have all workloads, faults and flags of the bugs.
CORRECT = [
    Case("none", "register", "partition-primary,pause-primary"),
    Case("none", "set", "power-all,partition-primary"),
    Case("none", "counter", "kill-primary,duplicate", flags="--env UNSENT=info"),
    Case("none", "append", "partition-primary,delay"),
    Case("none", "bank", "partition-primary,power-primary"),
    Case("none", "register", "power-all,kill-primary"),
    Case("none", "set", "pause-primary,power-one", flags="--stale-reads"),
    Case("none", "counter", "kill-one,partition-primary", flags="--stale-reads"),
    Case("none", "append", "kill-one,duplicate", flags="--consistency serializable"),
    Case("none", "bank", "kill-all,delay"),
    Case("none", "custom", "kill-primary", flags=custom("kv")),
    Case("none", "custom", "kill-all,pause-primary", flags=custom("queue")),
    # The harness's own requests must not keep the lock, and its last write must get the time to appear.
    Case("none", "custom", "kill-one", flags=f"{LOCK} --time 24s"),
    Case("none", "custom", "kill-one", flags=f"{custom('set-full')} --env LAG=1"),
    Case("none", "set", "none", flags="--env LAG=11 --failover 15s"),
]


@dataclass(frozen=True)
class Run:
    case: Case
    # None if the harness timed out.
    status: int | None
    findings: frozenset[str]

    def is_right(self) -> bool:
        if self.case.finding is None:
            return self.status == 0
        return self.status in self.case.statuses and self.case.finding in self.findings


def run(harness: str, case: Case, seed: int, store: Path) -> Run:
    directory = Path(tempfile.mkdtemp(prefix=f"{case.bug}-{case.workload}-{seed}-", dir=store))
    directory.chmod(0o755)
    file = os.path.relpath(Path(__file__).with_name("planted.toml"))
    command = [harness, "test", "--system", file, "--env", f"BUG={case.bug}", "--workload", case.workload]
    command += ["--nemesis", case.faults, *shlex.split(case.flags), "--seed", str(seed)]
    command += ["--store", str(directory)]
    log = directory / "harness.log"
    with log.open("w") as output:
        print(f"$ {shlex.join(command)}", file=output, flush=True)
        try:
            status = subprocess.call(command, stdout=output, stderr=output, timeout=RUN_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            status = None
    result = Run(case, status, read_findings(directory))
    ending = "timeout" if status is None else f"status {status}"
    verdict = "right" if result.is_right() else f"WRONG, see {log}"
    sys.stderr.write(f"{case.bug}, {case.workload}, seed {seed}: {ending}, {verdict}\n")
    return result


def read_findings(directory: Path) -> frozenset[str]:
    written = next(directory.glob("*/results.json"), None)
    if written is None:
        return frozenset()
    results = json.loads(written.read_bytes())
    violated = [checker for checker in results["checkers"] if checker["verdict"] == "violated"]
    names = [finding["name"] for checker in violated for finding in checker["findings"]]
    others = {
        CRASH: results["crashes"],
        NOT_RECOVERED: "not" in (results["final_operations"] or {}),
        RECOVERY_UNKNOWN: any(checker["checker"] == "recovery" for checker in results["checkers"]),
        FEW_WRITES: any(reason.startswith(FEW_WRITES) for reason in results["reasons"]),
    }
    return frozenset(names + [name for name, is_shown in others.items() if is_shown])


def row(case: Case, runs: list[Run]) -> list[str]:
    seen = Counter(name for run in runs for name in sorted(run.findings))
    return [
        case.bug,
        f"{case.workload} {case.flags}".replace(LOCK, "(lock)").strip(),
        case.faults,
        f"{'found in' if case.finding else 'passed'} {sum(run.is_right() for run in runs)} of {len(runs)}",
        ", ".join(f"{name} ({count})" for name, count in seen.most_common()),
    ]


def is_met(case: Case, runs: list[Run]) -> bool:
    percent = FOUND_PERCENT_MIN if case.finding else 100
    return 100 * sum(run.is_right() for run in runs) >= percent * len(runs)


def print_table(runs: list[Run]) -> bool:
    """Returns whether the harness was right often enough in each case."""
    by_case = {run.case: [other for other in runs if other.case == run.case] for run in runs}
    rows = [["BUG", "WORKLOAD", "FAULTS", "RESULT", "FINDINGS (RUNS)"]]
    rows += [row(case, its_runs) for case, its_runs in by_case.items()]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for cells in rows:
        print("  ".join(map(str.ljust, cells, widths)).rstrip())
    print()
    if correct := [run.is_right() for run in runs if run.case.finding is None]:
        print(f"The correct server passed {sum(correct)} of {len(correct)} runs.")
    missed = [case for case, its_runs in by_case.items() if not is_met(case, its_runs)]
    for case in missed:
        needed = f"'{case.finding}' in {FOUND_PERCENT_MIN} % of its runs" if case.finding else "only passes"
        print(f"FAILED: {case.bug} with {case.workload} and {case.faults} must have {needed}.")
    return not missed


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def main() -> int:
    names = list(dict.fromkeys(case.bug for case in BUGS + CORRECT))
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=names, default=names, metavar="BUG", help=f"any of {', '.join(names)}")
    add(
        "--runs",
        type=positive,
        default=10,
        help="the runs of each bug; `none` gets twice as many, and one for each case (default: 10)",
    )
    add("--jobs", type=positive, default=6, help="the number of concurrent runs (default: 6)")
    add("--seed", type=int, default=1, help="the seed of the first run of each bug (default: 1)")
    add("--store", type=Path, default=Path("store"), help="the directory for the reports")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error('partitions and power loss need root: sudo -E env "PATH=$PATH" make planted-bugs')
    harness = shutil.which(HARNESS)
    if harness is None:
        parser.error(f"{HARNESS} is not in PATH")
    # A run starts Python many times, and a wrapper such as that of pyenv costs more than Python's own start.
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    # Each harness gets Ctrl-C too, and stops its servers.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    options.store.mkdir(parents=True, exist_ok=True)
    plan = [(case, number) for case in BUGS for number in range(options.runs)]
    correct_runs = max(2 * options.runs, len(CORRECT))
    plan += [(CORRECT[number % len(CORRECT)], number) for number in range(correct_runs)]
    with ThreadPoolExecutor(options.jobs) as pool:
        started = [
            pool.submit(run, harness, case, options.seed + number, options.store)
            for case, number in plan
            if case.bug in options.only
        ]
    return 0 if print_table([future.result() for future in started]) else 1


if __name__ == "__main__":
    sys.exit(main())
