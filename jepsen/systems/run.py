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
    # A C file in the system's directory, which is compiled and preloaded into the servers.
    preload: str | None = None


REPEATABLE_READ = "--env 'ISOLATION=repeatable read'"
LIKE_REDIS = "--workload set --nemesis partition-primary --failover 30s --clients 5 --rate 30"
POWER = "--nemesis power-all,power-primary,power-one"
POWER_OF_ALL = "--nemesis power-all --failover 3s"
REDIS_LOG = "--env 'OPTIONS=--appendonly yes --appendfsync {}'"
# Depending on the lost sectors, the nodes lack acknowledged writes or refuse their journals.
LOST_OR_CORRUPT = "lost or corrupt"
CORRUPT_JOURNAL = b"its journal was durable up to frame"
CASES = [
    Case("redis", "Redis with Sentinel, default settings", finding="lost"),
    Case("understudy", "Understudy, in_sync, under the same faults", "--fresh-reads"),
    Case("etcd", "etcd, under the same faults", f"{LIKE_REDIS} --fresh-reads"),
    Case("etcd", "etcd, linearizable reads"),
    Case("etcd", "etcd, serializable reads", "--env READS=serializable", "not linearizable"),
    Case("etcd", "the same with stale reads allowed", "--env READS=serializable --stale-reads"),
    Case("postgresql", "PostgreSQL, serializable"),
    Case("postgresql", "PostgreSQL, repeatable read", REPEATABLE_READ, "G2-item"),
    Case(
        "postgresql", "the same as snapshot isolation", f"{REPEATABLE_READ} --consistency snapshot-isolation"
    ),
    Case("redis", "power loss: Redis, default settings", POWER_OF_ALL, "lost"),
    Case("redis", "power loss: Redis, everysec", f"{POWER_OF_ALL} {REDIS_LOG.format('everysec')}", "lost"),
    Case("redis", "power loss: Redis, always", f"{POWER} {REDIS_LOG.format('always')}"),
    Case("etcd", "power loss: etcd", f"{POWER} --workload set --fresh-reads"),
    Case("postgresql", "power loss: PostgreSQL", POWER_OF_ALL),
    Case(
        "postgresql",
        "power loss: PostgreSQL, asynchronous commit",
        f"{POWER_OF_ALL} --env SYNCHRONOUS_COMMIT=off",
        "lost-append",
    ),
    Case("understudy", "power loss: Understudy, in_sync", f"{POWER} --failover 3s --fresh-reads"),
    Case("understudy", "power loss: Understudy, lazy", f"{POWER} --failover 3s --env MODE=lazy"),
    Case(
        "understudy",
        "power loss: Understudy without journal syncs",
        POWER_OF_ALL,
        LOST_OR_CORRUPT,
        preload="skip_journal_syncs.c",
    ),
]


def run(case: Case, seed: int, store: Path) -> tuple[bool, str]:
    """Returns whether the run showed the expected result, and its verdict."""
    directory = Path(tempfile.mkdtemp(prefix=f"{case.system}-", dir=store))
    directory.chmod(0o755)
    file = os.path.relpath(Path(__file__).parent / case.system / f"{case.system}.toml")
    command = ["understudy-jepsen", "test", "--system", file, "--seed", str(seed), "--store", str(directory)]
    command += shlex.split(case.flags)
    if case.finding not in (None, LOST_OR_CORRUPT):
        command += ["--expect", "violation"]
    if case.preload:
        library = directory.resolve() / "preload.so"
        subprocess.check_call(["cc", "-shared", "-fPIC", "-o", library, Path(file).with_name(case.preload)])
        command = ["env", f"LD_PRELOAD={library}", *command]
    print(f"\n$ {shlex.join(command)}", flush=True)
    status = subprocess.call(command)
    written = next(directory.glob("*/results.json"), None)
    if written is None:
        return False, f"The harness exited with status {status} and wrote no results."
    results = json.loads(written.read_bytes())
    found = {finding.get("name") for checker in results["checkers"] for finding in checker["findings"]}
    if case.finding == LOST_OR_CORRUPT:
        is_corrupt = any(CORRUPT_JOURNAL in log.read_bytes() for log in written.parent.glob("*.log"))
        return status == 1 and ("lost" in found or is_corrupt), results["summary"]
    return status == 0 and (case.finding is None or case.finding in found), results["summary"]


def main() -> int:
    systems = sorted({case.system for case in CASES})
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", nargs="+", choices=systems, default=systems, help="the systems to test")
    parser.add_argument("--match", default="", metavar="TEXT", help="only cases with TEXT in their title")
    parser.add_argument("--seed", type=int, default=1, help="the seed of every run (default: 1)")
    parser.add_argument("--store", type=Path, default=Path("store"), help="the directory for the reports")
    options = parser.parse_args()
    cases = [case for case in CASES if case.system in options.only and options.match in case.title]
    if os.geteuid() != 0:
        if options.only != ["postgresql"]:
            parser.error('partitions and power losses need root: sudo -E env "PATH=$PATH" make systems')
        cases = [case for case in cases if "power" not in case.flags]
    if not cases:
        parser.error("no case is selected, or the selected cases need root")
    # The harness gets Ctrl-C too, and stops its servers.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    options.store.mkdir(parents=True, exist_ok=True)
    rows = [(case, *run(case, options.seed, options.store)) for case in cases]
    print(f"\n{'SYSTEM':46}{'MUST SHOW':18}{'SHOWN':7}VERDICT")
    for case, is_shown, verdict in rows:
        print(f"{case.title:46}{case.finding or 'no violation':18}{'yes' if is_shown else 'NO':7}{verdict}")
    return 0 if all(is_shown for _, is_shown, _ in rows) else 1


if __name__ == "__main__":
    sys.exit(main())
