"""Counts the instructions and allocations of one operation in a cluster of three nodes, with callgrind.

docs/internals/benchmarks.md describes the method.
The exit status is 1 if --check finds a rise, and 2 after an error.
"""

import argparse
import dataclasses
import json
import os
import shutil
import signal
import sys
from pathlib import Path

import expected
from counts import Counts, table
from errors import CountError
from workloads import STEPS, WORKLOADS, measure

_HERE = Path(__file__).resolve().parent


def main() -> int:
    args = _parse_arguments()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        return _run(args)
    except (CountError, OSError) as error:
        _note(str(error))
        return 2
    except KeyboardInterrupt:
        _note("interrupted")
        return 130


def _parse_arguments() -> argparse.Namespace:
    target = Path(os.environ.get("CARGO_TARGET_DIR", _HERE.parents[2] / "target"))
    parser = argparse.ArgumentParser(prog="counts", description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, default=target / "release/understudy", metavar="FILE",
        help="the program to measure (default: the release build)")  # fmt: skip
    add("--load-binary", type=Path, metavar="FILE",
        help="the program whose `bench` is the load and the measured client (default: --binary)")  # fmt: skip
    add("--workloads", type=_workload_names, default=list(WORKLOADS), metavar="LIST",
        help=f"some of {','.join(WORKLOADS)} (default: all)")  # fmt: skip
    add("--steps", type=_positive, default=STEPS, metavar="N",
        help="steps to count, each with up to 64 operations (default: %(default)s)")  # fmt: skip
    add("--functions", type=_positive, default=0, metavar="N",
        help="also list the N functions with the most instructions of their own")  # fmt: skip
    add("--json", action="store_true", help="print JSON instead of a table")
    add("--expected", type=Path, default=_HERE / "expected-release.json", metavar="FILE",
        help="the file for --check and --update (default: that of the release build)")  # fmt: skip
    add = parser.add_mutually_exclusive_group().add_argument
    add("--check", action="store_true",
        help=f"fail if a total is more than {expected.RISE_PERCENT_MAX} %% higher than expected")  # fmt: skip
    add("--update", action="store_true", help="record the measured totals as the expected ones")
    add("--misses", action="store_true",
        help="count the misses of a simulated instruction cache of 32 KiB instead")  # fmt: skip
    return parser.parse_args()


def _workload_names(text: str) -> list[str]:
    names = list(dict.fromkeys(text.split(",")))
    if not set(names) <= set(WORKLOADS):
        raise argparse.ArgumentTypeError(f"expected some of {','.join(WORKLOADS)}")
    return names


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError("expected a positive integer")
    return int(text)


def _run(args: argparse.Namespace) -> int:
    binary, load_binary = args.binary.resolve(), (args.load_binary or args.binary).resolve()
    for program in ("valgrind", "vgdb", "cc", str(binary), str(load_binary)):
        if not shutil.which(program):
            raise CountError(f"{program} is missing or not executable")
    limits = expected.read(args.expected) if args.check else {}
    if args.check and (missing := [name for name in args.workloads if name not in limits]):
        raise CountError(f"{args.expected} has no totals for {', '.join(missing)}; --update records them")
    results = {}
    for name in args.workloads:
        _note(f"measuring {name}")
        counts = measure(WORKLOADS[name], binary, load_binary, args.steps, misses=args.misses)
        if args.check and (rises := expected.rises(expected.totals(counts), limits[name])):
            _note(f"{name}: {'; '.join(rises)}; measuring again")
            counts = measure(WORKLOADS[name], binary, load_binary, args.steps, misses=args.misses)
        results[name] = counts
    _print(results, args.functions, "cache misses" if args.misses else "instructions", as_json=args.json)
    # A build with profile-guided optimisation inlines some entry points, which leaves the total right.
    if not args.misses:
        _require_stages(results)
    if args.update:
        expected.update(args.expected, results)
    return _check(results, limits) if args.check else 0


def _print(results: dict[str, Counts], functions: int, unit: str, *, as_json: bool) -> None:
    top = {name: dict(list(counts.functions.items())[:functions]) for name, counts in results.items()}
    if as_json:
        document = {name: dataclasses.asdict(c) | {"functions": top[name]} for name, c in results.items()}
        print(json.dumps(document, indent=2))
        return
    print(table(results, unit))
    for name in results if functions else ():
        print(f"\n{name}: own {unit} per operation")
        for function, instructions in top[name].items():
            print(f"{instructions:9,}  {function}")


def _require_stages(results: dict[str, Counts]) -> None:
    for name, counts in results.items():
        if missing := [stage for stage in WORKLOADS[name].stages if not counts.stages[stage]]:
            raise CountError(
                f"{name}: no function of these stages ran: {', '.join(missing)}. "
                f"Update the entry points in {_HERE / 'stages.py'}"
            )
        if not counts.allocations:
            raise CountError(f"{name}: no call of mimalloc was found. The binary needs its symbols")


def _check(results: dict[str, Counts], limits: dict[str, expected.Totals]) -> int:
    status = 0
    for name, counts in results.items():
        measured = expected.totals(counts)
        if rises := expected.rises(measured, limits[name]):
            _note(f"FAILED {name}: {'; '.join(rises)}. If that is intended, record it with --update")
            status = 1
        elif expected.has_fallen(measured, limits[name]):
            _note(f"{name} has become cheaper than expected; record that with --update")
    return status


def _note(message: str) -> None:
    print(f"counts: {message}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
