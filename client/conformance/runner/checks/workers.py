"""Check 20: under faults of servers and workers, fencing tokens only rise and each job takes effect once."""

import asyncio
import itertools
import math
import sys
import time
from collections.abc import Callable

from understudy_client._sharding import shard_of

from ..cluster import Cluster
from ..driver import position_of
from ..expect import eventually, expect
from ..trial import NAMESPACE, Trial
from .worker import EFFECTS, ENTRIES, LOCK, QUEUE, History, Worker

SHARDS = 3
HANDOVERS_PER_ROUND_MIN = 15
JOBS_PER_ROUND_MIN = 15


async def under_faults(trial: Trial) -> None:
    cluster = await trial.cluster("--mode=in_sync", "--transactions", nodes=3, shards=SHARDS, has_relays=True)
    history = (await trial.collect(History()))[0]
    frozen, killed = workers = [Worker(trial, cluster, history, freezes) for freezes in (True, False)]
    tasks = [asyncio.create_task(worker.run()) for worker in workers]

    async def stop_workers() -> None:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def wait_until(what: str, condition: Callable[[], bool]) -> None:
        await eventually(what, lambda: condition() or any(task.done() for task in tasks))
        for task in tasks:
            if task.done():
                task.result()

    async def is_drained() -> bool:
        return not any(key.endswith(b"job") for key in await cluster.store.scan(NAMESPACE, QUEUE))

    def has_worked_enough() -> bool:
        rounds = trial.group.rounds
        return (
            len(history.entries) > HANDOVERS_PER_ROUND_MIN * rounds
            and len(history.finished) >= JOBS_PER_ROUND_MIN * rounds
            and all(frozen.commits[it] + killed.commits[it] >= rounds for it in ("lock", "job"))
        )

    try:
        await wait_until("the workers have started", lambda: bool(history.enqueued))
        for _ in range(trial.group.rounds):
            frozen.faults.extend(("lock", "job"))
            killed.faults.extend(("job", "lock"))
            await trial.together(lambda: _disturb_servers(cluster, history))
            await wait_until(
                "the workers' faults have struck", lambda: not frozen.faults and not killed.faults
            )
        await wait_until("there were enough hand-overs and jobs", has_worked_enough)
        await trial.wait_for_others()
        for worker in workers:
            worker.is_enqueuing = False
        await wait_until("all jobs are enqueued", lambda: not any(it.unacknowledged for it in workers))
        await trial.together(lambda: eventually("the queue is empty", is_drained))
        await wait_until("no worker has failed", lambda: True)
    finally:
        await stop_workers()
    expect(frozen.stale_writes >= 2 * trial.group.rounds, "too few overtaken workers have sent a write")
    await trial.together(lambda: _verify(cluster, history, trial.group.rounds))


async def _disturb_servers(cluster: Cluster, history: History) -> None:
    """Kills the primary of the lock's shard, and then isolates its successor. Each causes a failover."""
    shard = shard_of(LOCK, SHARDS)

    async def wait_for_work(when: str) -> None:
        entries, jobs = len(history.entries), len(history.finished)
        await eventually(
            f"the lock and the queue are in use {when}",
            lambda: len(history.entries) > entries + 1 and len(history.finished) > jobs + 1,
        )

    await wait_for_work("before a kill")
    primary = await cluster.wait_for_primary(NAMESPACE, shard=shard)
    await primary.kill()
    await cluster.wait_for_primary(NAMESPACE, other_than=primary, shard=shard)
    await primary.start()
    await cluster.wait_until_healthy()

    await wait_for_work("before a partition")
    primary = await cluster.wait_for_primary(NAMESPACE, shard=shard)
    history.partitioned_until = math.inf
    cluster.network.isolate(primary.internal, primary.pid)
    await cluster.wait_for_primary(NAMESPACE, other_than=primary, shard=shard)
    await wait_for_work("during a partition")
    cluster.network.heal()
    await cluster.wait_until_healthy()
    history.partitioned_until = time.monotonic()


async def _verify(cluster: Cluster, history: History, rounds: int) -> None:
    entries = await cluster.store.objects(NAMESPACE, ENTRIES)
    entries.sort(key=lambda entry: (entry.pair.epoch, entry.pair.version))
    tokens = [position_of(entry.components[0].value.data.decode()) for entry in entries]
    problems = [
        f"a write with the token {later} has committed after one with {earlier}"
        for earlier, later in itertools.pairwise(tokens)
        if later <= earlier
    ]
    missing = set(history.entries) - {entry.key for entry in entries}
    problems += [f"the acknowledged write of {key!r} is missing" for key in missing]

    stored = await cluster.store.scan(NAMESPACE, EFFECTS)
    effects = {key.removeprefix(EFFECTS): components[b""] for key, components in stored.items()}
    problems += [
        f"the job {job!r} has taken effect {effects.get(job, 0)!r} times"
        for job in sorted(history.enqueued | effects.keys())
        if effects.get(job) != 1
    ]
    expect(not problems, "; ".join(problems[:10]))
    epochs = {epoch for epoch, _ in tokens}
    expect(len(epochs) > 2 * rounds, f"the tokens have only the epochs {epochs}, so a failover is missing")
    summary = f"{len(tokens) - 1} hand-overs in {len(epochs)} epochs, and {len(effects)} jobs"
    print(f"check 20 has seen {summary}", file=sys.stderr)
