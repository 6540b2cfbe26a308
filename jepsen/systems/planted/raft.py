"""Raft with fixed members and without snapshots. Messages may be lost, repeated and reordered."""

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from bugs import BUG
from storage import Entry, Storage

HEARTBEAT_SECONDS = 0.1
ELECTION_SECONDS = (0.4, 0.8)
# A leader steps down if no majority has responded for this long.
STEP_DOWN_SECONDS = 2.0
# The limit keeps a message within one datagram.
BATCH_ENTRIES = 32


@dataclass
class Follower:
    """The leader's view of another server."""

    sent: int
    matched: int = 0
    confirmed_round: int = 0
    responded_at: float = field(default_factory=time.monotonic)


class Raft:
    def __init__(self, me: int, count: int, disk: Storage, send: Callable[[int, list[Any]], None]) -> None:
        self.me, self.disk, self.send = me, disk, send
        self.peers = [server for server in range(count) if server != me]
        self.majority = count // 2 + 1
        self.commit = 0
        self.leader: int | None = None
        # Only a candidate has votes.
        self.votes: set[int] = set()
        # The state of a leader. Each read starts a round of heartbeats, and waits as (round, server, id).
        self.followers: dict[int, Follower] = {}
        self.quorum = self.majority
        self.round = 0
        self.reads: list[tuple[int, int, str]] = []
        self.postpone_election()

    def tick(self) -> None:
        """Runs once in each heartbeat interval."""
        if self.leader == self.me:
            self.check_quorum()
        if self.leader == self.me:
            self.broadcast()
            return
        if time.monotonic() >= self.election_at:
            self.disk.save_vote(self.disk.term + 1, self.me)
            self.leader, self.votes = None, {self.me}
            self.postpone_election()
        if self.votes:
            for peer in self.peers:
                self.send(peer, ["campaign", self.disk.term, *self.last_position()])

    def receive(self, sender: int, message: list[Any]) -> None:
        kind, term, *arguments = message
        if term > self.disk.term:
            self.disk.save_vote(term, None)
            if self.leader == self.me:
                self.postpone_election()
            self.leader, self.votes = None, set()
        # A sender with an old term learns the new one from the next heartbeat or campaign.
        if term < self.disk.term:
            return
        match kind:
            case "campaign":
                self.on_campaign(sender, *arguments)
            case "vote" if self.votes:
                self.on_vote(sender)
            case "append":
                self.on_append(sender, *arguments)
            case "appended" if self.leader == self.me:
                self.on_appended(sender, *arguments)
            case "write" if self.leader == self.me:
                self.on_write(*arguments)
            case "read" if self.leader == self.me:
                self.on_read(sender, *arguments)

    # Elections

    def postpone_election(self) -> None:
        self.election_at = time.monotonic() + random.uniform(*ELECTION_SECONDS)

    def last_position(self) -> tuple[int, int]:
        return self.disk.term_at(len(self.disk.log)), len(self.disk.log)

    def on_campaign(self, candidate: int, last_term: int, last_index: int) -> None:
        is_up_to_date = (last_term, last_index) >= self.last_position()
        # BUG: a candidate that lacks committed entries gets the vote.
        if BUG == "stale-leader":
            is_up_to_date = True
        if is_up_to_date and self.disk.vote in (None, candidate):
            self.disk.save_vote(self.disk.term, candidate)
            self.postpone_election()
            self.send(candidate, ["vote", self.disk.term])

    def on_vote(self, voter: int) -> None:
        self.votes.add(voter)
        if len(self.votes) >= self.majority:
            print(f"leading term {self.disk.term} with {len(self.disk.log)} entries", flush=True)
            self.leader, self.votes, self.quorum, self.reads = self.me, set(), self.majority, []
            self.followers = {peer: Follower(sent=len(self.disk.log)) for peer in self.peers}
            # Entries of earlier terms commit only together with an entry of this term.
            self.append(None, {"f": "nothing"})

    def check_quorum(self) -> None:
        since = time.monotonic() - STEP_DOWN_SECONDS
        reachable = 1 + sum(follower.responded_at > since for follower in self.followers.values())
        # BUG: the leader counts only the servers that it reaches, so it continues alone.
        if BUG == "split-brain":
            self.quorum = reachable // 2 + 1
        if reachable < self.quorum:
            self.leader = None

    # The leader's side of replication

    def on_write(self, write_id: str, command: dict[str, Any]) -> None:
        is_repeated = any(entry["id"] == write_id for entry in self.disk.log)
        # BUG: a write that reaches the leader twice is applied twice.
        if BUG == "retry-twice":
            is_repeated = False
        if not is_repeated:
            self.append(write_id, command)

    def append(self, write_id: str | None, command: dict[str, Any]) -> None:
        self.disk.save_entries(len(self.disk.log), [Entry(term=self.disk.term, id=write_id, command=command)])
        self.broadcast()
        self.advance()

    def on_read(self, server: int, read_id: str) -> None:
        self.round += 1
        self.reads.append((self.round, server, read_id))
        self.broadcast()
        self.advance()

    def broadcast(self) -> None:
        for peer in self.peers:
            self.replicate(peer)

    def replicate(self, peer: int) -> None:
        after = self.followers[peer].sent
        entries = self.disk.log[after : after + BATCH_ENTRIES]
        self.followers[peer].sent += len(entries)
        arguments = [self.round, after, self.disk.term_at(after), entries, self.commit]
        self.send(peer, ["append", self.disk.term, *arguments])

    def on_appended(self, peer: int, read_round: int, is_accepted: bool, index: int) -> None:
        follower = self.followers[peer]
        follower.responded_at = time.monotonic()
        follower.confirmed_round = max(follower.confirmed_round, read_round)
        if is_accepted:
            follower.matched = max(follower.matched, index)
        else:
            # A late rejection must not skip the entries that an earlier one asked for.
            follower.sent = min(follower.sent, index)
        if follower.sent < len(self.disk.log):
            self.replicate(peer)
        self.advance()

    def advance(self) -> None:
        """Commits the entries and confirms the reads that a quorum has acknowledged."""
        followers = self.followers.values()
        stored = sorted([len(self.disk.log), *(it.matched for it in followers)])[-self.quorum]
        confirmed = sorted([self.round, *(it.confirmed_round for it in followers)])[-self.quorum]
        # BUG: an entry counts as committed before any follower has it.
        if BUG == "early-ack":
            stored = len(self.disk.log)
        # BUG: the leader does not check that it still leads.
        if BUG == "stale-reads":
            confirmed = self.round
        if stored > self.commit and self.disk.term_at(stored) == self.disk.term:
            self.commit = stored
            self.broadcast()
        # A new leader knows the commit index only after it has committed an entry.
        while (
            self.reads and self.reads[0][0] <= confirmed and self.disk.term_at(self.commit) == self.disk.term
        ):
            _, server, read_id = self.reads.pop(0)
            self.send(server, ["readable", read_id, self.commit])

    # The follower's side

    def on_append(
        self, leader: int, read_round: int, after: int, after_term: int, entries: list[Entry], commit: int
    ) -> None:
        self.leader, self.votes = leader, set()
        log = self.disk.log
        if after > len(log):
            is_accepted, index = False, len(log)
        elif self.disk.term_at(after) != after_term:
            # The leader continues before the first entry of the conflicting term.
            is_accepted, index = False, sum(entry["term"] < self.disk.term_at(after) for entry in log)
        else:
            is_accepted, index = True, after + len(entries)
            # A late message must not remove the entries that follow its own.
            while entries and after < len(log) and log[after]["term"] == entries[0]["term"]:
                after, entries = after + 1, entries[1:]
            if entries:
                self.disk.save_entries(after, entries)
                # Only a bug replaces committed entries.
                self.commit = min(self.commit, after)
            self.commit = max(self.commit, min(commit, index))
        self.postpone_election()
        self.send(leader, ["appended", self.disk.term, read_round, is_accepted, index])
