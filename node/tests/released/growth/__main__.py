"""Grows namespaces while the released libraries use them. Run it with `make growth_libraries`.

The arguments are the server binary, and then LIBRARY=COMMAND for each driver. A driver gets the endpoints and
the namespace as arguments. It reads lines of JSON, `[id, client, call, argument...]`, and runs the calls
concurrently. It responds with `{id, result}` or `{id, error}`. A stream sends `{id, keys, gap}` for each
event, where a mirror lists its whole copy. Each kind of call has its own client, so that no call refreshes
the routes of another.
"""

import itertools
import json
import queue
import shlex
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

TIMEOUT_SECONDS = 120
KEYS = [f"fixed/{number:02}" for number in range(24)]
ACCOUNTS = [f"account/{number}" for number in range(8)]
PAUSE_SECONDS = 0.2
STUCK_SECONDS = 40
"""A call or stream that takes this long is stuck. A waiter tries again after at most 30 s."""
unique = map(str, itertools.count())


class Driver:
    def __init__(self, process):
        self.process, self.inboxes, self.sending = process, {}, threading.Lock()
        threading.Thread(target=self.dispatch, daemon=True).start()

    def dispatch(self):
        for message in map(json.loads, self.process.stdout):
            self.inboxes[message["id"]].put(message)

    def start(self, *words):
        with self.sending:
            number = next(unique)
            self.inboxes[number] = queue.Queue()
            print(json.dumps([number, *words]), file=self.process.stdin, flush=True)
        return self.inboxes[number]

    def call(self, *words):
        return result_of(self.start(*words))


def result_of(inbox):
    response = inbox.get(timeout=STUCK_SECONDS)
    assert "error" not in response, response["error"]
    return response["result"]


def expect(actual, expected):
    assert actual == expected, f"got {actual}, expected {expected}"


# Each workload is a generator that makes one round of calls per step. `name` is unique to the workload.


def put(call, name):
    while True:
        yield expect(call("put", name), True)


def get(call, name, level="primary"):
    while True:
        if level == "session":
            call("put", KEYS[0])
        yield expect(call("get", KEYS[0], level), 1)


def add(call, name):
    for total in itertools.count(1):
        expect(call("add", name, f"{name}/{total}"), total)
        yield expect(call("add", name, f"{name}/1"), 1)


def transfer(call, name):
    balances, first = dict.fromkeys((f"{name}/{account}" for account in ACCOUNTS), 0), None
    for number, (source, target) in enumerate(itertools.cycle(itertools.permutations(balances, 2))):
        request = ("transfer", source, target, f"{name}/{number}")
        response = call(*request)
        first = first or (request, response)
        expect(call(*first[0]), first[1])
        balances[source] -= 1
        balances[target] += 1
        yield expect(call("read", " ".join(balances)), list(balances.values()))


def read(call, name):
    while True:
        yield expect(call("read", " ".join(ACCOUNTS)), [1] * len(ACCOUNTS))


def scan(call, name):
    while True:
        yield expect(call("scan", "fixed/"), KEYS)


def count(call, name):
    while True:
        yield expect(call("count", "fixed/"), len(KEYS))


def modify(call, name):
    call("put", name)
    for length in itertools.count(2):
        expect(call("modify", name), True)
        yield expect(call("get", name), length)


def delete_prefix(call, name):
    while True:
        for number in range(6):
            call("put", f"{name}/{number}")
        yield
        deleted = call("delete_prefix", f"{name}/")
        assert deleted == 6, f"deleted {deleted} of 6 keys, and left {call('scan', f'{name}/')}"
        yield


def outcome(call, name):
    request_id = call("request_id", name)
    while True:
        yield expect(call("outcome", request_id), {"found": True, "complete": True})


def workloads(library, mode):
    chosen = {it.__name__: it for it in (put, get, add, read, scan, count, modify)}
    if mode == "in_sync":
        chosen["transfer"] = transfer
    if library == "rust":
        chosen |= {f"get {level}": partial(get, level=level) for level in ("any", "session", "bounded")}
        chosen |= {"delete_prefix": delete_prefix, "outcome": outcome}
    return chosen


def repeat(steps, stop):
    """Runs a workload until `stop` is set, and then for one more step."""
    while not stop.wait(PAUSE_SECONDS):
        next(steps)
    next(steps)


def write_keys(call, name, written):
    while True:
        key = f"{name}/{len(written)}"
        call("put", key)
        yield written.append(key)


def check_stream(kind, inbox, written, last):
    """A gap excuses missing keys, except in a mirror's copy, and except the `last` ones."""
    seen, gap, missing = set(), False, set(written)
    deadline = time.monotonic() + STUCK_SECONDS
    while missing:
        try:
            event = inbox.get(timeout=max(0, deadline - time.monotonic()))
        except queue.Empty:
            raise AssertionError(f"silently missed {sorted(missing)}; gap: {gap}") from None
        if "error" in event:
            return f"ended with {event['error']}"
        gap |= event["gap"]
        seen = set(event["keys"]) if kind == "mirror" else seen | set(event["keys"])
        missing = set(last if gap and kind != "mirror" else written) - seen
    return "reported a gap, and continued" if gap else "delivered every change"


def check_waiter(driver, name, waiter, token):
    later = result_of(waiter)
    assert later > token, f"the token {later} is not above {token}"
    expect(driver.call("waiter", "release", f"{name}/waiter"), True)


def grow(driver, chosen, has_locks, alter):
    """Calls `alter` under load. Returns the finished checks, by name."""
    name, stop, written = next(unique), threading.Event(), []

    def begin(workload, *arguments):
        client = f"client{next(unique)}"
        steps = workload(partial(driver.call, client), *(arguments or [client]))
        next(steps)
        return steps

    streams = {it: driver.start(name + it, it, f"stream{name}/") for it in ("watch", "follow", "mirror")}
    writer = begin(write_keys, f"stream{name}", written)
    deadline = time.monotonic() + STUCK_SECONDS
    while any(inbox.empty() for inbox in streams.values()):
        assert time.monotonic() < deadline, "a stream has not begun"
        time.sleep(PAUSE_SECONDS)
        next(writer)
    # The watch may have begun after these keys.
    begun = len(written)
    if has_locks:
        token = driver.call("holder", "lock", f"lock{name}", f"{name}/holder")
        waiter = driver.start(f"waiter{name}", "lock", f"lock{name}", f"{name}/waiter")
    busy = {kind: begin(workload) for kind, workload in chosen.items()} | {"streamed put": writer}
    idle = {f"{kind}, idle client": begin(workload) for kind, workload in chosen.items()}
    with ThreadPoolExecutor(64) as pool:
        checks = {kind: pool.submit(repeat, steps, stop) for kind, steps in busy.items()}
        try:
            time.sleep(1)
            alter()
            checks |= {kind: pool.submit(next, steps) for kind, steps in idle.items()}
            # This is longer than the lock's time to live, so only a renewal keeps the lock.
            time.sleep(7 if has_locks else 3)
        finally:
            stop.set()
        if not checks["streamed put"].exception():
            for _ in range(16):
                next(writer)
        for kind, inbox in streams.items():
            checks[kind] = pool.submit(check_stream, kind, inbox, written[begun:], written[-16:])
        if has_locks:
            checks["lock"] = pool.submit(
                lambda: expect(driver.call("holder", "release", f"{name}/holder"), True)
            )
            checks["lock waiter"] = pool.submit(check_waiter, driver, name, waiter, token)
    return checks


def understudy(binary, endpoints, arguments):
    command = [binary, *arguments.split(), "--endpoints", endpoints]
    subprocess.check_output(command, timeout=TIMEOUT_SECONDS)


def run(binary, endpoints, library, command, mode, shards):
    """Grows a new namespace through these numbers of shards. Returns the number of failed checks."""
    namespace, failures = f"{library}-{mode}", 0
    create, alter = ("--transactions", "") if mode == "in_sync" else ("", "--separate-keys")
    cli = partial(understudy, binary, endpoints)
    cli(f"namespace create {namespace} --mode {mode} --shards {shards[0]} {create}")
    cli(f"cluster wait --timeout {TIMEOUT_SECONDS}")
    for old, new in itertools.pairwise(shards):
        arguments = [*shlex.split(command), endpoints, namespace]
        with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            try:
                driver = Driver(process)
                for key in KEYS:
                    driver.call("setup", "put", key)
                for account in ACCOUNTS:
                    driver.call("setup", "add", account, account)
                growth = partial(cli, f"namespace alter {namespace} --shards {new} {alter}")
                checks = grow(driver, workloads(library, mode), mode == "in_sync", growth)
            finally:
                process.kill()
        for kind, check in checks.items():
            error = check.exception()
            failures += error is not None
            verdict = f"FAILED: {error!r}" if error else check.result() or "ok"
            print(f"{library}, {mode}, {old} to {new} shards, {kind}: {verdict}", flush=True)
    return failures


def main(binary, *drivers):
    failures = 0
    # The cluster stops when its input closes.
    start = [binary, "dev", "--control", "--port-base=0"]
    with subprocess.Popen(start, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as dev:
        assert dev.stdout
        _manager, *nodes = json.loads(dev.stdout.readline())["members"]
        endpoints = ",".join(node["endpoint"].removeprefix("http://") for node in nodes)
        for library, command in (driver.split("=", 1) for driver in drivers):
            failures += run(binary, endpoints, library, command, "in_sync", [1, 4, 8])
            failures += run(binary, endpoints, library, command, "lazy", [2, 4])
    sys.exit(f"{failures} checks failed" if failures else 0)


main(*sys.argv[1:])
