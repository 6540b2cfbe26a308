"""Check 22: the functions of all libraries are strictly serializable together, while primaries are killed.

The workloads are list-append, which the checker judges, and write skew on two accounts with one limit.
"""

import asyncio
import itertools
import json
import random
from dataclasses import dataclass, field

from ..cluster import Cluster
from ..driver import Driver, Json, add
from ..expect import eventually, expect, expect_equal
from ..trial import NAMESPACE, SHORT_ATTEMPT_MS, Trial, new_idempotency_key
from .functions import SHARDS, counters, extend, get, require, transact

LISTS = 6
ACCOUNTS = (b"account-1", b"account-2")
KILLS = 2
CALLS_PER_PHASE = 40
PAUSE_SECONDS = 0.02


@dataclass
class Load:
    history: list[Json] = field(default_factory=list)
    calls: int = 0
    reruns: int = 0
    refusals: int = 0
    total: int = 0
    is_done: bool = False
    numbers: "itertools.count[int]" = field(default_factory=lambda: itertools.count(1))

    async def call(self, driver: Driver, *steps: Json) -> Json:
        response = await transact(driver, *steps, key=random.choice([None, new_idempotency_key()]))
        expect(response["result"] in ("applied", "raised"), f"a transaction has ended with {response}")
        self.calls += 1
        self.reruns += response["runs"] > 1
        return response

    async def append(self, driver: Driver, process: int) -> None:
        keys = [random.randrange(LISTS) for _ in range(random.randint(2, 4))]
        await self.record(driver, process, [(key, random.choice([None, next(self.numbers)])) for key in keys])

    async def record(self, driver: Driver, process: int, plan: list[tuple[int, int | None]]) -> None:
        """Each entry of the plan is a list, and the number to append or None for a read."""
        value: list[list[object]] = [["append" if number else "r", key, number] for key, number in plan]
        self.history.append({"type": "invoke", "process": process, "f": "txn", "value": value})
        steps = [extend(b"list-%d" % key, b"%d " % n) if n else get(b"list-%d" % key) for key, n in plan]
        reads = (await self.call(driver, *steps))["reads"]
        lists = iter([[int(it) for it in bytes.fromhex(read or "").split()] for read in reads])
        value = [[kind, key, number or next(lists)] for kind, key, number in value]
        self.history.append({"type": "ok", "process": process, "f": "txn", "value": value})

    async def withdraw(self, driver: Driver, _: int) -> None:
        """Write skew would let withdrawals from different accounts overdraw their sum."""
        account, delta = random.choice(ACCOUNTS), random.choice([-1, -1, 1])
        response = await self.call(driver, *map(get, ACCOUNTS), require(-delta), add(account, delta))
        expect(sum(counters(response)) >= 0, f"a function has seen the balances {counters(response)}")
        self.total += delta if response["result"] == "applied" else 0
        self.refusals += response["result"] == "raised"


async def strictly_serializable(trial: Trial) -> None:
    cluster = await trial.cluster("--mode=in_sync", "--transactions", nodes=3, shards=SHARDS)
    drivers = await trial.collect(await trial.driver(cluster, SHORT_ATTEMPT_MS, direct=True))
    await trial.together(lambda: _run(trial, cluster, drivers))


async def _run(trial: Trial, cluster: Cluster, drivers: list[Driver]) -> None:
    load = Load()

    async def work(process: int, driver: Driver) -> None:
        while not load.is_done:
            await random.choice([load.append, load.withdraw])(driver, process)
            await asyncio.sleep(PAUSE_SECONDS)

    async def wait_for_calls() -> None:
        wanted = load.calls + CALLS_PER_PHASE
        await eventually("transactions finish", lambda: load.calls >= wanted or workers.done())

    workers = asyncio.gather(*itertools.starmap(work, enumerate(drivers * (6 // len(drivers)))))
    try:
        for shard in range(KILLS * trial.group.rounds):
            await wait_for_calls()
            primary = await cluster.wait_for_primary(NAMESPACE, shard=shard % SHARDS)
            await primary.kill()
            await cluster.wait_for_primary(NAMESPACE, other_than=primary, shard=shard % SHARDS)
            await wait_for_calls()
            await primary.start()
            await cluster.wait_until_healthy()
    finally:
        load.is_done = True
    await workers
    await load.record(drivers[0], 0, [(key, None) for key in range(LISTS)])

    expect(load.reruns > 0 and load.refusals > 0, "no function ran twice, or no withdrawal met the limit")
    balances = [await cluster.store.counter(NAMESPACE, account) for account in ACCOUNTS]
    expect_equal("the sum of the accounts", sum(balances), load.total)
    history = cluster.directory / "history.jsonl"
    history.write_text("".join(json.dumps(event) + "\n" for event in load.history))
    checker = await asyncio.create_subprocess_exec(
        *(trial.group.binary.with_name("understudy-jepsen"), "check", history, "--model=list-append"),
        stdout=asyncio.subprocess.PIPE,
    )
    report, _ = await checker.communicate()
    expect(checker.returncode == 0, f"the checker reports for {history}: {report.decode()}")
