"""A worker of check 20: a process that contends for a lock, enqueues jobs, and runs jobs.

The runner takes each step through a driver, so it can kill or freeze the process at the worst moment.
The queue takes the steps of its recipe in docs/guide/recipes/work-queues.md.
"""

import asyncio
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Literal

from ..cluster import Cluster
from ..driver import Driver, Json, add, delete, put
from ..expect import Violation, eventually, expect
from ..trial import NAMESPACE, SHORT_ATTEMPT_MS, Trial

# The tag puts the entries into one log, so their positions show the order of their commits.
LOCK = b"{report}lock"
ENTRIES = b"{report}entry/"
QUEUE = b"queue/"
EFFECTS = b"effect/"
TTL_MS = 1500
# The pauses keep the load small, and let the slower libraries win sometimes.
WORK_SECONDS = 0.1
LOCK_PAUSE_SECONDS = 1.5
ENQUEUE_PAUSE_SECONDS = 2.0
UNPROVOKED_NO_MANAGER = "a call has ended with NO_MANAGER, although no server was partitioned"

Activity = Literal["lock", "job"]


@dataclass
class History:
    """The acknowledged work of all workers."""

    entries: list[bytes] = field(default_factory=list)
    enqueued: set[bytes] = field(default_factory=set)
    finished: list[bytes] = field(default_factory=list)
    partitioned_until: float = -math.inf
    """The time at which the cluster had recovered from the last partition. Infinite during a partition."""


class _Killed(Exception):
    """The worker's process has to be killed and replaced."""


class Worker:
    def __init__(self, trial: Trial, cluster: Cluster, history: History, freezes: bool) -> None:
        self.faults: deque[Activity] = deque()
        """The planned faults. Each strikes when the worker is about to commit that activity's write."""
        self.is_enqueuing = True
        self.unacknowledged: bytes | None = None
        """The id of a job whose enqueuing has begun, and has to be repeated after a kill."""
        self.commits = {"lock": 0, "job": 0}
        self.stale_writes = 0
        """The number of writes that were sent after another worker had taken over."""
        self._trial, self._cluster, self._history, self._freezes = trial, cluster, history, freezes

    async def run(self) -> None:
        """Runs until it is cancelled."""
        while True:
            driver = await self._trial.driver(self._cluster, SHORT_ATTEMPT_MS, direct=True)
            try:
                async with asyncio.TaskGroup() as tasks:
                    for loop in (self._contend, self._enqueue, self._drain):
                        tasks.create_task(loop(driver))
            except* _Killed:
                pass
            except* Violation as errors:
                # A partitioned node cannot register a new client, and every library gives up at this error.
                # As in the recipe, the worker then restarts.
                if not all("NO_MANAGER" in str(error) for error in errors.exceptions):
                    raise errors.exceptions[0] from None
            self._check_refusals(driver)
            await driver.close()

    def _check_refusals(self, driver: Driver) -> None:
        """Requires that each call that ended with NO_MANAGER overlapped a partition."""
        for call in driver.no_manager_calls:
            expect(call.started_at < self._history.partitioned_until, UNPROVOKED_NO_MANAGER)

    async def _contend(self, driver: Driver) -> None:
        while True:
            await self._hold_lock(driver)
            await _pause(LOCK_PAUSE_SECONDS)

    async def _hold_lock(self, driver: Driver) -> None:
        call = driver.call("lock", key=LOCK.hex(), ttl_ms=TTL_MS)
        lock, entries = await call, self._history.entries
        guard, known = {"key": LOCK.hex(), "value": lock["owner"]}, len(entries)

        async def is_overtaken() -> bool:
            found = await self._cluster.store.get(NAMESPACE, LOCK)
            is_owner = found is not None and found.components[0].value.data.hex() == lock["owner"]
            # The first new entry may be a late acknowledgement for the previous holder.
            return not is_owner and len(entries) > known + 1

        await _pause(WORK_SECONDS)
        entry = ENTRIES + bytes.fromhex(lock["owner"])
        if await self._commit(
            driver, "lock", is_overtaken, put(entry, lock["token"].encode()), if_value=guard
        ):
            entries.append(entry)
        await driver.call("unlock", of=call.id)

    async def _enqueue(self, driver: Driver) -> None:
        previous = None
        while self.is_enqueuing or self.unacknowledged:
            job_id = self.unacknowledged = self.unacknowledged or self._trial.new_key()
            # The repetition of the previous job, which has usually finished, must have no effect.
            for each in filter(None, (job_id, previous)):
                await driver.apply(put(b"%s{%s}job" % (QUEUE, each), each), idempotency_key=each.decode())
            self._history.enqueued.add(job_id)
            previous, self.unacknowledged = job_id, None
            await _pause(ENQUEUE_PAUSE_SECONDS)

    async def _drain(self, driver: Driver) -> None:
        await driver.open("mirror", QUEUE)
        while True:
            for key in (await driver.next_event()).get("keys") or []:
                await self._try_job(driver, bytes.fromhex(key).rpartition(b"}")[0] + b"}")

    async def _try_job(self, driver: Driver, stem: bytes) -> None:
        job_key, claim_key = stem + b"job", stem + b"claim"
        while True:
            job, claim = (await driver.call("get_many", keys=[job_key.hex(), claim_key.hex()]))["objects"]
            if job is None or claim is not None:
                return
            await _pause(WORK_SECONDS)
            call = driver.call("lock", key=claim_key.hex(), ttl_ms=TTL_MS, timeout_ms=0)
            if (await call)["token"] is not None:
                break

        async def is_overtaken() -> bool:
            return await self._cluster.store.get(NAMESPACE, job_key) is None

        if job := await driver.get(job_key):
            job_id = bytes.fromhex(job["components"][""])
            await _pause(WORK_SECONDS)
            ops = delete(job_key), add(EFFECTS + job_id)
            if await self._commit(driver, "job", is_overtaken, *ops, if_position=job["position"]):
                self._history.finished.append(job_id)
        await driver.call("unlock", of=call.id)

    async def _commit(
        self,
        driver: Driver,
        activity: Activity,
        is_overtaken: Callable[[], Awaitable[bool]],
        *ops: Json,
        **condition: Any,
    ) -> bool:
        """Runs a conditional write, under the next fault if that is due. Returns whether it was applied."""
        is_due = bool(self.faults) and self.faults[0] == activity
        if is_due and self._freezes:
            driver.freeze()
            await eventually(f"another worker takes over the {activity}", is_overtaken)
            driver.thaw()
            self.stale_writes += 1
        write = driver.write(*ops, **condition)
        if is_due and not self._freezes:
            # The kill comes before, during or after the write.
            await _pause(0.002)
            self.faults.popleft()
            raise _Killed
        response = await write
        expect(response["result"] in ("applied", "condition_failed"), f"a write has ended with {response}")
        if is_due:
            self.faults.popleft()
        is_applied = bool(response["result"] == "applied")
        self.commits[activity] += is_applied
        return is_applied


async def _pause(mean_seconds: float) -> None:
    await asyncio.sleep(random.uniform(0, 2 * mean_seconds))
