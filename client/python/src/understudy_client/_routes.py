"""A client's knowledge of where the primaries are, and which nodes it can reach.

Threads share this state without a lock. The state is only a hint, so a race costs at most a repeated
background call or a forwarded request.
"""

import random
from dataclasses import dataclass, field
from typing import TypeVar

from ._clock import monotonic
from ._generated.naming_pb2 import RouteResponse
from ._settings import is_address
from ._sharding import shard_of

K = TypeVar("K")
V = TypeVar("V")

BACKGROUND_TIMEOUT = 2.0
PAUSE_FIRST = 1.0
PAUSE_MAX = 30.0
# A firewall may forget an idle connection, so a node is probed again after this time without a response.
SILENCE_MAX = 10.0
# If a request has had no response for this time, later requests avoid the node until it responds again.
STALL_MAX = 0.25
NAMESPACES_MAX = 1024
NODES_MAX = 1024


class Schedule:
    """Limits the rate of one kind of background call. The pause doubles with each failure."""

    def __init__(self) -> None:
        self._due = 0.0
        self._pause = PAUSE_FIRST

    def try_start(self) -> bool:
        now = monotonic()
        if now < self._due:
            return False
        # A call may never report its result, for example after a fork.
        self._due = now + BACKGROUND_TIMEOUT + self._pause
        return True

    def on_success(self) -> None:
        self._pause = PAUSE_FIRST
        self._due = monotonic() + PAUSE_FIRST

    def on_failure(self) -> None:
        self._due = monotonic() + self._pause * random.uniform(0.5, 1)
        self._pause = min(self._pause * 2, PAUSE_MAX)


@dataclass
class Node:
    """A node at the address that it advertises."""

    id: int
    address: str
    probes: Schedule = field(default_factory=Schedule)
    usable_until: float = 0.0

    def is_usable(self) -> bool:
        return monotonic() < self.usable_until

    def mark_usable(self) -> None:
        self.usable_until = monotonic() + SILENCE_MAX

    def on_request_sent(self) -> None:
        self.usable_until = min(self.usable_until, monotonic() + STALL_MAX)

    def on_request_success(self) -> None:
        # Only a request resets the pause, because an address may pass every probe and fail every request.
        self.probes.on_success()
        self.mark_usable()

    def on_request_failure(self) -> None:
        # Concurrent requests fail together, and count as one failure.
        if self.usable_until:
            self.usable_until = 0.0
            self.probes.on_failure()


class Route:
    """The primaries of one namespace."""

    def __init__(self) -> None:
        self.lookups = Schedule()
        self.is_stale = True
        self._primaries: list[tuple[int, str] | None] = []

    def update(self, response: RouteResponse) -> None:
        nodes = {node.node: (node.node, node.address) for node in response.nodes if is_address(node.address)}
        primaries = {shard.index: nodes.get(shard.primary) for shard in response.shards}
        is_complete = len(primaries) == response.shard_count
        self._primaries = [primaries.get(index) for index in range(len(primaries))] if is_complete else []
        self.is_stale = False
        self.lookups.on_success()

    def primary_of(self, key: bytes) -> tuple[int, str] | None:
        """Returns the id and the address of the key's primary, if they are known."""
        primaries = self._primaries
        return primaries[shard_of(key, len(primaries))] if primaries else None


class Routes:
    def __init__(self) -> None:
        self._routes: dict[str, Route] = {}
        self._nodes: dict[tuple[int, str], Node] = {}

    def route(self, namespace: str) -> Route:
        return self._routes.get(namespace) or _insert(self._routes, namespace, Route(), NAMESPACES_MAX)

    def node(self, location: tuple[int, str]) -> Node:
        return self._nodes.get(location) or _insert(self._nodes, location, Node(*location), NODES_MAX)


def _insert(entries: dict[K, V], key: K, value: V, limit: int) -> V:
    """Adds an entry. If the dictionary is full, the oldest entry is evicted."""
    if len(entries) >= limit:
        entries.pop(next(iter(entries.copy())), None)
    return entries.setdefault(key, value)
