"""The part of the proxy that is independent of the protocol: it records attempts, and applies faults."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TypeVar

T = TypeVar("T")


@dataclass
class Attempt:
    """One attempt of a write, as the client sent it."""

    key: bytes
    """The key of the first operation. Checks give each write its own key to identify its attempts."""
    client_id: bytes
    """The client id, or else the idempotency key."""
    sequence: int
    content: bytes
    answered_upto: int = 0
    may_be_forwarded: bool = True
    site: str = ""
    is_on_stream: bool = False
    has_response: bool = False
    """True once the cluster has responded, even if the client never gets the response."""
    is_refused: bool = False
    """True if that response is an error."""

    @property
    def id(self) -> tuple[bytes, int]:
        return self.client_id, self.sequence


@dataclass(frozen=True)
class Failure:
    """An error in the form that servers send. `code` is the name of a gRPC status code."""

    reason: str
    code: str
    metadata: Mapping[str, str]


@dataclass(frozen=True)
class Step:
    """The treatment of one attempt. The default passes the request and its response on."""

    delay_request: asyncio.Event | None = None
    delay_response: asyncio.Event | None = None
    drop_request: bool = False
    drop_response: bool = False
    failure: Failure | None = None
    """An error that the proxy returns instead of passing the request on."""


PASS = Step()
DROP_REQUEST = Step(drop_request=True)
DROP_RESPONSE = Step(drop_response=True)


class Dropped(Exception):
    """The proxy has to end the call without any response of the cluster."""


class Injected(Exception):
    """The proxy has to return this failure."""

    def __init__(self, failure: Failure) -> None:
        self.failure = failure


@dataclass
class Script:
    """The planned steps and the recorded attempts of one proxy, by key."""

    steps: defaultdict[bytes, deque[Step]] = field(default_factory=lambda: defaultdict(deque))
    attempts: defaultdict[bytes, list[Attempt]] = field(default_factory=lambda: defaultdict(list))
    clock_ahead_ms: int = 0
    """The amount by which the client's clock appears to be ahead of the cluster's."""
    pads_large_records: bool = False
    """True if the proxy pads each message with a large log record to the size limit of a record."""
    page_objects: int = 0
    """If not 0, the gRPC proxy limits each page of a scan to this number of objects."""
    watch_delay_seconds: float = 0
    """The time for which the gRPC proxy holds the request of a watch."""
    loses_response_of: set[str] = field(default_factory=set)
    """The gRPC methods, other than those for writes, whose next response the proxy drops."""
    requests: int = 0
    """The number of gRPC requests for objects and logs, including the items of streams."""
    before_read: dict[bytes, Callable[[], Awaitable[object]]] = field(default_factory=dict)
    """An action that the gRPC proxy runs once, before it passes on the next read of the key."""
    _delayed: set[asyncio.Task[object]] = field(default_factory=set)

    def plan(self, key: bytes, *steps: Step) -> None:
        """Sets the steps for the next attempts with this key. Further attempts pass."""
        self.steps[key] = deque(steps)

    async def handle(self, attempt: Attempt, send: Callable[[], Awaitable[T]]) -> T:
        self.attempts[attempt.key].append(attempt)
        steps = self.steps.get(attempt.key)
        step = steps.popleft() if steps else PASS
        if step.delay_request is None:
            return await _apply(step, attempt, send)
        # A delayed request still reaches the cluster after the client has cancelled its call.
        task = asyncio.create_task(_apply(step, attempt, send))
        self._delayed.add(task)
        return await asyncio.shield(task)

    async def on_read(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if action := self.before_read.pop(key, None):
                await action()

    async def close(self) -> None:
        for task in self._delayed:
            task.cancel()
        await asyncio.gather(*self._delayed, return_exceptions=True)


async def _apply(step: Step, attempt: Attempt, send: Callable[[], Awaitable[T]]) -> T:
    if step.delay_request is not None:
        await step.delay_request.wait()
    if step.failure is not None:
        raise Injected(step.failure)
    if step.drop_request:
        raise Dropped
    response = await send()
    attempt.has_response = True
    if step.delay_response is not None:
        await step.delay_response.wait()
    if step.drop_response:
        raise Dropped
    return response
