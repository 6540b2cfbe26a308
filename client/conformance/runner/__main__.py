"""Parses the command line, runs the checks and the self-test, and prints the table of results."""

import argparse
import asyncio
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from pathlib import Path

from .checks import CHECKS, LOST_RESPONSE, WORKERS, Check
from .checks.worker import UNPROVOKED_NO_MANAGER
from .driver import Client
from .expect import HANG_SECONDS, Violation
from .trial import Group, Trial

DRIVERS = Path(__file__).parent.parent / "drivers"
# Most checks wait more than they compute, so a few run concurrently even on two cores.
CONCURRENT_CHECKS = 3
TRIAL_SECONDS_MAX = 3 * HANG_SECONDS
PASSED, FAILED, NOT_APPLICABLE = "pass", "FAIL", "n/a"

Results = dict[str, tuple[str, str]]
"""The verdict and its explanation, by client."""


def parse_arguments() -> tuple[Path, list[Client], list[Check], int]:
    parser = argparse.ArgumentParser(
        prog="bash .ci/conformance test", description="Runs the conformance suite."
    )
    parser.add_argument("--binary", type=Path, required=True, help="the program understudy")
    parser.add_argument("--rust-driver", type=Path, required=True, help="the example conformance_driver")
    parser.add_argument("--typescript-driver", type=Path, required=True, help="a copy beside the library")
    parser.add_argument("--client", action="append", help="run only this client; may be repeated")
    parser.add_argument(
        "--check", action="append", help="run only this check, such as 2 or 2a; may be repeated"
    )
    parser.add_argument("--rounds", type=int, default=1, help="the rounds of faults in check 20")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    clients = [
        Client("rust", [str(arguments.rust_driver)], routes=True),
        Client("python", [sys.executable, str(DRIVERS / "python_library.py")], forks=True),
        Client("typescript", ["node", str(arguments.typescript_driver)]),
        Client("http", [sys.executable, str(DRIVERS / "plain_http.py")], speaks_http=True),
    ]
    names = [client.name for client in clients]
    for name in arguments.client or []:
        if name not in names:
            parser.error(f"there is no client {name!r}; the clients are {', '.join(names)}")
    for label in arguments.check or []:
        if not any(check.matches(label) for check in CHECKS):
            parser.error(f"there is no check {label!r}")
    checks = [check for check in CHECKS if not arguments.check or any(map(check.matches, arguments.check))]
    clients = [it for it in clients if it.name in (arguments.client or names)]
    return arguments.binary, clients, checks, arguments.rounds


async def run_trial(check: Check, client: Client, group: Group) -> tuple[str, str]:
    trial = Trial(client, group)
    try:
        async with trial.resources, asyncio.timeout(TRIAL_SECONDS_MAX * group.rounds):
            await check.run(trial)
        verdict = PASSED, ""
    except Violation as violation:
        verdict = FAILED, str(violation)
    except Exception:
        verdict = FAILED, traceback.format_exc()
    await group.leave()
    return verdict


async def run_check(
    check: Check, clients: Sequence[Client], binary: Path, directory: Path, rounds: int = 1
) -> Results:
    results = {it.name: (NOT_APPLICABLE, why) for it in clients if (why := check.excludes(it))}
    clients = [client for client in clients if client.name not in results]
    group = Group(binary, directory, len(clients), rounds)
    async with group.resources, asyncio.TaskGroup() as tasks:
        trials = {client.name: tasks.create_task(run_trial(check, client, group)) for client in clients}
    return results | {name: trial.result() for name, trial in trials.items()}


async def self_test(binary: Path, directory: Path) -> bool:
    """Returns whether the checks detect the deliberately wrong drivers."""

    async def is_detected(driver: str, check: Check, finding: str) -> bool:
        command = [sys.executable, str(DRIVERS / f"{driver}.py")]
        wrong = Client(driver, command, speaks_http=check is LOST_RESPONSE)
        verdict, why = (await run_check(check, [wrong], binary, directory / driver))[driver]
        fails = verdict == FAILED and why.startswith(finding)
        summary = "fails" if fails else "DOES NOT FAIL AS IT SHOULD in"
        print(f"self-test: the driver {driver} {summary} check {check.label} ({why})")
        return fails

    detected = await asyncio.gather(
        is_detected("new_key_each_attempt", LOST_RESPONSE, "the number of effects: got 2"),
        is_detected("never_registered", WORKERS, UNPROVOKED_NO_MANAGER),
    )
    return all(detected)


def print_table(clients: Sequence[Client], rows: dict[Check, Results]) -> None:
    width = max(len(check.title) for check in rows)
    print(" " * (width + 5), *(f"{client.name:10}" for client in clients))
    for check, results in rows.items():
        print(f"{check.label:4}{check.title:{width}} ", *(f"{results[it.name][0]:10}" for it in clients))
    print()
    for check, results in rows.items():
        for name, (verdict, why) in results.items():
            if verdict != PASSED:
                print(f"{verdict} {check.label} {name}: {why}")
    verdicts = [verdict for results in rows.values() for verdict, _ in results.values()]
    passed, failed, excluded = map(verdicts.count, (PASSED, FAILED, NOT_APPLICABLE))
    print(f"{passed} passed, {failed} failed, {excluded} not applicable")


async def main() -> int:
    binary, clients, checks, rounds = parse_arguments()
    # Cancellation unwinds the exit stacks, which kill all servers and drivers.
    main_task = asyncio.current_task()
    assert main_task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, main_task.cancel)
    directory = Path(tempfile.mkdtemp(prefix="understudy-conformance-"))
    slots = asyncio.Semaphore(CONCURRENT_CHECKS)

    async def run(check: Check) -> Results:
        async with slots:
            start = time.monotonic()
            results = await run_check(check, clients, binary, directory / check.label, rounds)
        print(f"check {check.label} finished after {time.monotonic() - start:.0f} s", file=sys.stderr)
        return results

    async with asyncio.TaskGroup() as tasks:
        running = {check: tasks.create_task(run(check)) for check in checks}
    rows = {check: task.result() for check, task in running.items()}
    print_table(clients, rows)
    failed = [(check, name) for check, row in rows.items() for name in row if row[name][0] == FAILED]
    if await self_test(binary, directory) and not failed:
        shutil.rmtree(directory)
        return 0
    for check, name in failed[:1]:
        print(f"To repeat a failure: bash .ci/conformance test --check {check.label} --client {name}")
    print(f"The servers' logs are in {directory}")
    return 1


if __name__ == "__main__":
    # Servers and commands would take settings from these variables.
    for variable in [name for name in os.environ if name.startswith("UNDERSTUDY_")]:
        del os.environ[variable]
    try:
        sys.exit(asyncio.run(main()))
    except (asyncio.CancelledError, KeyboardInterrupt):
        sys.exit("conformance: interrupted")
