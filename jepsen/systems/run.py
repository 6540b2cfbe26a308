"""Tests the example systems, and prints a table of what each run showed. `make systems` runs this script."""

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Case:
    system: str
    title: str
    flags: str = ""
    # The finding that the run must have. Without one, the run must pass.
    finding: str | None = None


REPEATABLE_READ = "--env 'ISOLATION=repeatable read'"
LIKE_REDIS = "--workload set --nemesis partition-primary --failover 30s --clients 5 --rate 30"
CASES = [
    Case("redis", "Redis with Sentinel, default settings", finding="lost"),
    Case("understudy", "Understudy, in_sync, under the same faults"),
    Case("etcd", "etcd, under the same faults", LIKE_REDIS),
    Case("etcd", "etcd, linearizable reads"),
    Case("etcd", "etcd, serializable reads", "--env READS=serializable", "not linearizable"),
    Case("postgresql", "PostgreSQL, serializable"),
    Case("postgresql", "PostgreSQL, repeatable read", REPEATABLE_READ, "G2-item"),
    Case(
        "postgresql", "the same as snapshot isolation", f"{REPEATABLE_READ} --consistency snapshot-isolation"
    ),
]


def run(case: Case, seed: int, store: Path) -> tuple[bool, str]:
    """Returns whether the run showed the expected result, and its verdict."""
    directory = Path(tempfile.mkdtemp(prefix=f"{case.system}-", dir=store))
    directory.chmod(0o755)
    file = os.path.relpath(Path(__file__).parent / case.system / f"{case.system}.toml")
    command = ["understudy-jepsen", "test", "--system", file, "--seed", str(seed), "--store", str(directory)]
    command += shlex.split(case.flags) + (["--expect", "violation"] if case.finding else [])
    print(f"\n$ {shlex.join(command)}", flush=True)
    status = subprocess.call(command)
    written = next(directory.glob("*/results.json"), None)
    if written is None:
        return False, f"The harness exited with status {status} and wrote no results."
    results = json.loads(written.read_bytes())
    found = {finding.get("name") for checker in results["checkers"] for finding in checker["findings"]}
    return status == 0 and (case.finding is None or case.finding in found), results["summary"]


def main() -> int:
    systems = sorted({case.system for case in CASES})
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=systems, default=systems, help="the systems to test")
    parser.add_argument("--seed", type=int, default=1, help="the seed of every run (default: 1)")
    parser.add_argument("--store", type=Path, default=Path("store"), help="the directory for the reports")
    options = parser.parse_args()
    if os.geteuid() != 0 and options.only != ["postgresql"]:
        parser.error('partitions need root: sudo -E env "PATH=$PATH" make systems')
    # The harness gets Ctrl-C too, and stops its servers.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    options.store.mkdir(parents=True, exist_ok=True)
    rows = [(case, *run(case, options.seed, options.store)) for case in CASES if case.system in options.only]
    print(f"\n{'SYSTEM':44}{'MUST SHOW':18}{'SHOWN':7}VERDICT")
    for case, is_shown, verdict in rows:
        print(f"{case.title:44}{case.finding or 'no violation':18}{'yes' if is_shown else 'NO':7}{verdict}")
    return 0 if all(is_shown for _, is_shown, _ in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
