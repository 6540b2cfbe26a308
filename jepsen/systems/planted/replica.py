"""One server's copy of the data, and the requests of its clients.

A write goes to the leader, and gets its response when this server applies it. A read gets the commit index
from the leader, and is served once this server has applied that index.
"""

import asyncio
import time
import uuid
from dataclasses import dataclass, field

from bugs import BUG
from commands import Json, evaluate, is_read
from raft import Raft
from storage import Entry

TIMEOUT_SECONDS = 0.5
RETRY_SECONDS = 0.1
PENDING_MAX = 100
IDLE_SECONDS = 0.5


@dataclass
class Request:
    command: Json
    response: asyncio.Future[Json] = field(default_factory=asyncio.Future)
    # The commit index that the leader has confirmed for a read.
    read_index: int | None = None


class Replica:
    def __init__(self, raft: Raft) -> None:
        self.raft, self.log = raft, raft.disk.log
        self.pending: dict[str, Request] = {}
        self.data: Json = {}
        self.applied = 0
        self.last_applied: Entry | None = None
        self.recovered = self.data_after(self.log)
        self.written_at = 0.0
        # BUG: the recovery applies the log, and the first commit index applies it again.
        if BUG == "replay-twice":
            self.data = self.data_after(self.log)
        # BUG: the server recovers its position in the log, but not its data.
        if BUG == "lost-replica":
            self.applied = len(self.log)

    async def execute(self, command: Json) -> Json:
        command = command | {"time": time.time()}
        if error := self.wrong_refusal(command):
            return {"type": "fail", "error": error}
        # BUG: a read does not wait for the leader, and sees the entries that are not committed.
        if BUG == "dirty-reads" and is_read(command):
            return evaluate(self.data_after(self.log[self.applied :]), command)[0]
        if self.raft.leader is None:
            return {"type": "fail", "error": "no leader"}
        if len(self.pending) >= PENDING_MAX:
            # BUG: the server never frees a request (see `finish`), and exits when its table is full.
            if BUG == "crash-loop":
                raise MemoryError("the table of requests is full")
            return {"type": "fail", "error": "too many requests"}
        # BUG: a write is computed from this server's copy. The log then checks nothing (`lost-update`), or
        # only that the written keys are unchanged (`write-skew`).
        if BUG in ("lost-update", "write-skew") and not is_read(command):
            response, changes = evaluate(self.data, command)
            expected = {key: self.data.get(key) for key in changes if BUG == "write-skew"}
            command = {
                "f": "store",
                "value": {"expected": expected, "response": response, "changes": changes},
            }
        request_id, request = uuid.uuid4().hex, Request(command)
        self.pending[request_id] = request
        self.forward(request_id, request)
        await asyncio.wait([request.response], timeout=TIMEOUT_SECONDS)
        if is_read(command):
            self.finish(request_id, {"type": "fail", "error": "timeout"})
        if request.response.done():
            return request.response.result()
        # BUG: the client gets a definite failure for a write that can still commit.
        if BUG == "false-failure":
            return {"type": "fail", "error": "timeout"}
        return {"type": "info", "error": "timeout"}

    def wrong_refusal(self, command: Json) -> str | None:
        """Returns the error of a bug that refuses requests. A refusal never makes a history incorrect."""
        if is_read(command):
            return None
        # BUG: after the first few writes, a write succeeds only if the server is idle.
        if BUG == "starved-writes" and self.applied > 5:
            idle, self.written_at = command["time"] - self.written_at, command["time"]
            return "busy" if idle < IDLE_SECONDS else None
        if not self.recovered:
            return None
        # BUG: the recovery leaves the keys that it has found locked. New keys work.
        if BUG == "locked-keys" and evaluate(self.data, command)[1].keys() & self.recovered:
            return "the key is locked"
        # BUG: one function no longer works after a recovery.
        broken = {"stuck-queue": "dequeue", "stuck-lock": "acquire", "refused-cas": "cas"}
        if broken.get(BUG) == command["f"]:
            return "refused"
        # BUG: a restarted server never leaves its recovery mode. The other servers accept writes.
        return "read-only" if BUG == "read-only-replica" else None

    def forward(self, request_id: str, request: Request) -> None:
        """Sends the request to the leader until it is finished. A write outlasts its client's timeout."""
        if request.response.done():
            return
        leader, term = self.raft.leader, self.raft.disk.term
        if leader is not None and is_read(request.command):
            self.raft.send(leader, ["read", term, request_id])
        elif leader is not None:
            self.raft.send(leader, ["write", term, request_id, request.command])
        asyncio.get_running_loop().call_later(RETRY_SECONDS, self.forward, request_id, request)

    def finish(self, request_id: str | None, response: Json) -> None:
        if request_id in self.pending and not self.pending[request_id].response.done():
            self.pending[request_id].response.set_result(response)
            # BUG: the request stays in the table.
            if BUG != "crash-loop":
                del self.pending[request_id]

    def on_readable(self, request_id: str, index: int) -> None:
        if request_id in self.pending and self.pending[request_id].read_index is None:
            self.pending[request_id].read_index = index

    def catch_up(self) -> None:
        """Applies the committed entries, and serves the reads that waited for them."""
        # Only a bug replaces applied entries. The server then follows the new log, as after a rollback.
        if self.last_applied and self.log[self.applied - 1 : self.applied] != [self.last_applied]:
            self.data, self.applied, self.last_applied = {}, 0, None
        for entry in self.log[self.applied : self.raft.commit]:
            self.applied, self.last_applied = self.applied + 1, entry
            response, changes = evaluate(self.data, entry["command"])
            self.data.update(changes)
            self.finish(entry["id"], response)
        for request_id, request in list(self.pending.items()):
            if request.read_index is not None and request.read_index <= self.applied:
                request.read_index = None
                self.finish(request_id, evaluate(self.data, request.command)[0])

    def data_after(self, entries: list[Entry]) -> Json:
        data = dict(self.data)
        for entry in entries:
            data.update(evaluate(data, entry["command"])[1])
        return data
