"""Runs the gate, or the named checks. See docs/internals/contributing.md."""

import argparse
import fcntl
import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import changes
import plan
import quick
import results
from results import Result
from runner import Runner


def parse_arguments() -> argparse.Namespace:
    names = {
        "parts of the gate": [part.name for part in plan.GATE],
        "groups of parts": list(plan.GROUPS),
        "slow suites": [part.name for part in plan.SLOW_SUITES],
    }
    lists = [textwrap.fill(f"{kind}: {' '.join(names[kind])}", break_on_hyphens=False) for kind in names]
    parser = argparse.ArgumentParser(
        prog="bash .ci/run",
        description=__doc__,
        epilog="\n\n".join(lists),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="`quick`, `everything`, or names from below")
    parser.add_argument("--since", metavar="COMMIT", help="quick: check all changes after this commit")
    start = parser.add_mutually_exclusive_group()
    start.add_argument("--restart", action="store_true", help="everything: discard the earlier results")
    start.add_argument(
        "--resume", action="store_true", help="everything: resume although the sources changed"
    )
    parser.add_argument(
        "--part-minutes",
        type=float,
        default=os.environ.get("PART_MINUTES") or "120",
        metavar="N",
        help="the timeout of one part (default: $PART_MINUTES, or 120)",
    )
    parser.add_argument(
        "--jobs", type=int, default=1, metavar="N", help="the number of concurrent test suites (default: 1)"
    )
    parser.add_argument("--keep-going", action="store_true", help="run the other parts after a failure")
    args = parser.parse_args()
    if args.jobs < 1:
        parser.error("--jobs must be at least 1")
    if args.names not in (["quick"], ["everything"]):
        for name in args.names:
            if not any(name in known for known in names.values()):
                parser.error(f"no part is called '{name}'; --help lists the parts")
    if args.since and args.names != ["quick"]:
        parser.error("--since is only for `quick`")
    if (args.restart or args.resume) and args.names != ["everything"]:
        parser.error("--restart and --resume are only for `everything`")
    return args


def main() -> int:
    args = parse_arguments()
    target = Path(os.environ.get("CARGO_TARGET_DIR") or "target")
    target.mkdir(parents=True, exist_ok=True)
    # Concurrent runs would replace each other's programs and logs.
    with (target / "gate.lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"gate: waiting for another run that uses {target}", flush=True)
            fcntl.flock(lock, fcntl.LOCK_EX)
        if args.names == ["everything"]:
            return run_everything(args, target / "everything")
        if args.names == ["quick"]:
            parts = quick.parts_for(changes.changed_files(args.since), quick.workspace_packages())
        else:
            parts = plan.select(args.names) if args.names else plan.GATE
        return run(args, parts, target / "gate", {})


def run_everything(args: argparse.Namespace, logs: Path) -> int:
    sources = changes.sources_id()
    earlier = {} if args.restart else results.load(logs / "results.json")
    kept = {
        name: result
        for name, result in earlier.items()
        if result.verdict == "passed" and (args.resume or result.sources == sources)
    }
    print(f"gate: testing {sources}", flush=True)
    if kept:
        print(f"gate: {len(kept)} parts have already passed; FLAGS=--restart runs them again", flush=True)
    parts = plan.select(part.name for part in plan.EVERYTHING if part.name not in kept)
    return run(args, parts, logs, kept, sources)


def run(
    args: argparse.Namespace, parts: list[plan.Part], logs: Path, kept: dict[str, Result], sources: str = ""
) -> int:
    """Runs the parts, prints their results with the `kept` ones, and returns the exit status."""
    started = time.monotonic()
    ended = dict(kept)
    logs.mkdir(exist_ok=True)

    def on_result(name: str, result: Result) -> None:
        result.sources = sources
        ended[name] = result
        results.save(ended, logs / "results.json")

    runner = Runner(logs, args.part_minutes, args.jobs, on_result)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under `nohup`
            signal.signal(number, runner.interrupt)
    runner.run(parts, keep_going=args.keep_going or args.names == ["everything"])

    print(f"\nThe run took {(time.monotonic() - started) / 60:.1f} minutes.\n")
    passed = [logs / f"{name}.log" for name, result in ended.items() if result.verdict == "passed"]
    print(results.slowest_tests(passed) + results.table(ended, sources))
    failed = [name for name, result in ended.items() if result.verdict == "failed"]
    if failed and args.names != ["quick"]:
        print(f"\nTo repeat the failed parts: bash .ci/run {' '.join(failed)}")
    return 130 if runner.interrupted else 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError as error:
        print(f"gate: `{' '.join(error.cmd)}` failed", file=sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
