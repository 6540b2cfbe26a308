"""The state that all calls of a client share, and the loop that retries a request."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ._clock import monotonic
from ._effects import CLUSTER_HEADER, Method, Plan, Send, Sleep
from ._errors import OutcomeExpired, OutcomeUnknown, Refused, Unavailable, UnderstudyError
from ._failure import ENDS_SESSION, Failure
from ._generated.naming_pb2 import RouteResponse
from ._process import PerProcess
from ._routes import Routes
from ._sessions import Sessions
from ._settings import Settings, check_timeout
from ._turns import Turn, Turns, weight_of

BACKOFF_FIRST = 0.01
BACKOFF_MAX = 0.5
# A retry at the last moment would time out, and turn a definite failure into an unknown outcome.
RETRY_SECONDS_MIN = 0.1
MESSAGE_BYTES_MAX = 5 * 1024 * 1024
CLOSED = Failure("CANCELLED", "the client is closed")
CROWDED = Failure(
    "RESOURCE_EXHAUSTED", "the client had too many calls in flight until the timeout", "OVERLOADED"
)


class Rotation:
    """The addresses that a request tries one after another."""

    def __init__(self, addresses: list[str], first: str) -> None:
        self.addresses = addresses
        # Calls use this address until an attempt fails there.
        self.address = first

    def address_after(self, failed: str) -> str:
        """Returns the address for the next attempt. Later calls avoid the failed address, too."""
        following = self.addresses[(self.addresses.index(failed) + 1) % len(self.addresses)]
        if self.address == failed:
            self.address = following
        return following

    def backoff(self, failures: int) -> float:
        """Returns the pause after this number of failures. Only a full round of failures causes a pause."""
        rounds, rest = divmod(failures, len(self.addresses))
        if rest:
            return 0
        return min(BACKOFF_FIRST * 2.0 ** min(rounds - 1, 16), BACKOFF_MAX) * random.uniform(0.5, 1)


class Core:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.sessions = PerProcess(Sessions)
        self.turns = PerProcess(Turns)
        self.cluster_id = settings.cluster_id
        self.closed = False
        self.routes = Routes()
        # A random start spreads clients over the nodes.
        self.endpoints = Rotation(settings.addresses, random.choice(settings.addresses))

    def close(self) -> None:
        self.closed = True
        for turn in self.turns.get().sleepers.copy():
            if (wake := turn.wake) is not None:
                wake()

    def headers(self) -> tuple[tuple[str, str], ...]:
        token = self.settings.token
        headers = {CLUSTER_HEADER: self.cluster_id, "authorization": token and f"Bearer {token}"}
        return tuple((name, value) for name, value in headers.items() if value)


class Scope:
    """A namespace of a client, with the timeout of its calls."""

    def __init__(self, core: Core, name: str, timeout: float | None) -> None:
        if not isinstance(name, str):
            raise TypeError(f"the namespace's name must be str, not {type(name).__name__}")
        self.core = core
        self.name = name
        self.timeout = core.settings.timeout if timeout is None else check_timeout("timeout", timeout)
        # The route that `get_many` uses, and the time of its lookup.
        self.route: tuple[RouteResponse, float] | None = None

    def deadline(self) -> float:
        return monotonic() + self.timeout


@dataclass
class Attempts:
    """The knowledge about a write, combined over all its attempts."""

    may_have_run: bool
    # The reasons that the servers store as the outcome of the request id, and that cover all attempts.
    stored_refusals: tuple[str, ...] = ()
    # The renewal or release of a lock waits for no other call, and is sent even if the client is closed.
    is_urgent: bool = False

    def is_unknown_after(self, last: Failure) -> bool:
        is_stored = last.reason in self.stored_refusals and not last.may_have_run
        return self.may_have_run and not last.covers_all_attempts and not is_stored


def call(
    core: Core,
    method: Method,
    request: Any,
    deadline: float,
    write: Attempts | None,
    *,
    optional: bool = False,
    servers: Rotation | None = None,
    on_refusal: Callable[[], Plan[None]] | None = None,
) -> Plan[Any]:
    """Sends the request to one endpoint after another, and returns the first response.

    If the method is `optional`, the result is None as soon as one server does not implement it.
    `servers` replaces the endpoints. `on_refusal` runs after each temporary error from a server.
    """
    turns, turn, weight = core.turns.get(), Turn(), weight_of(checked_size(request))
    try:
        turns.enter_flight(turn, weight)
        if not turn.is_due:
            yield from wait_for_room(core, turn, deadline, write)
        return (yield from retry(core, method, request, deadline, write, 0, optional, servers, on_refusal))
    finally:
        turns.leave_flight(turn, weight)


def wait_for_room(core: Core, turn: Turn, deadline: float, write: Attempts | None) -> Plan[None]:
    if write is None or not write.is_urgent:
        yield Sleep(deadline - monotonic() - RETRY_SECONDS_MIN, turn)
        if not turn.is_due:
            raise error_for(CLOSED if core.closed else CROWDED, write)


def retry(
    core: Core,
    method: Method,
    request: Any,
    deadline: float,
    write: Attempts | None,
    batch_bytes: int,
    optional: bool = False,
    servers: Rotation | None = None,
    on_refusal: Callable[[], Plan[None]] | None = None,
) -> Plan[Any]:
    """Makes the attempts of a `call`."""
    servers = servers or core.endpoints
    address, attempt_timeout = servers.address, core.settings.attempt_timeout
    last, last_address, failures = CLOSED, address, 0
    unimplemented = set()
    while not core.closed or (write is not None and write.is_urgent and failures < len(servers.addresses)):
        timeout = min(attempt_timeout, max(deadline - monotonic(), RETRY_SECONDS_MIN))
        response = yield Send(address, method, request, timeout, 0, batch_bytes)
        if not isinstance(response, Failure):
            return response
        if optional and response.code == "UNIMPLEMENTED":
            return None
        if write is not None and response.may_have_run:
            write.may_have_run = True
        if response.ends_call:
            if response.is_about_node:
                # The node may be the only one that is cut off from the managers.
                servers.address_after(address)
            raise error_for(response, write)
        if on_refusal and response.reason:
            yield from on_refusal()
        if response.code == "UNIMPLEMENTED":
            unimplemented.add(address)
            if len(unimplemented) == len(servers.addresses):
                raise error_for(response, write)
        # A manager's refusal, or another node's silence, says less about the request than a node's error.
        has_reason = bool(last.reason) and last.code != "UNIMPLEMENTED"
        hides_reason = has_reason and not response.reason and address != last_address
        if failures == 0 or not (response.code == "UNIMPLEMENTED" or hides_reason):
            last, last_address = response, address
        if response.code == "DEADLINE_EXCEEDED":
            # A large message on a slow link needs a longer attempt.
            attempt_timeout *= 1.5
        if not response.reason:
            # Streams may be what fails on the way to the servers.
            batch_bytes = 0
        failures += 1
        address = servers.address_after(address)
        pause = servers.backoff(failures)
        if deadline - monotonic() < pause + RETRY_SECONDS_MIN:
            break
        if pause:
            yield Sleep(pause)
    raise error_for(last, write)


def checked_size(request: Any) -> int:
    size: int = request.ByteSize()
    if size > MESSAGE_BYTES_MAX:
        raise Refused(f"TOO_LARGE: the request has more than {MESSAGE_BYTES_MAX} bytes", "TOO_LARGE")
    return size


def server_deadline_ms(timeout: float) -> int:
    """The server's deadline is earlier, so that its error arrives and says whether the write ran."""
    return max(1, int(timeout * 800))


def error_for(last: Failure, write: Attempts | None) -> UnderstudyError:
    """Returns the error of the whole request, given the failure that ended its attempts."""
    if write is not None and write.is_unknown_after(last):
        unknown = OutcomeExpired if last.reason in ENDS_SESSION else OutcomeUnknown
        metadata = {**last.metadata, "applied": "unknown"}
        return unknown(f"the write may have run; the last error was {last}", last.reason, metadata)
    certain = Refused if last.is_final or last.code == "UNIMPLEMENTED" else Unavailable
    return certain(str(last), last.reason, {**last.metadata, "applied": "no"})
