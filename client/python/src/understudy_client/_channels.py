"""The parts of the gRPC transport that both drivers share."""

import math
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from . import _runtime
from ._clock import monotonic
from ._core import Core, server_deadline_ms
from ._effects import MISMATCH_HEADER, Method, Send
from ._failure import Failure
from ._generated.error_details_pb2 import ErrorInfo, Status

NOT_CONNECTED = Failure("UNAVAILABLE", "the connection to the node is closed", "", {"applied": "no"})
TIMED_OUT = Failure("DEADLINE_EXCEEDED", "Deadline Exceeded")
# The time after which an unused connection to an advertised address is closed.
IDLE_SECONDS_MAX = 60
# The time after the retirement of an endpoint's connection in which failures do not retire the next one.
RETIREMENT_PAUSE = 0.5
RETIREMENT_PAUSE_MAX = 16
CONNECT_SECONDS_MIN = 4

_OPTIONS = [
    # The library has to see every attempt, or it could not know whether a write may have run.
    ("grpc.enable_retries", 0),
    # A new channel must get a new connection, in particular after a fork.
    ("grpc.use_local_subchannel_pool", 1),
    # Like the command line, the library ignores `http_proxy` and all other proxy variables.
    ("grpc.enable_http_proxy", 0),
    ("grpc.address_http_proxy_enabled_addresses", ""),
    # A TXT record of the endpoint's name must not set timeouts, size limits or the balancing policy.
    ("grpc.service_config_disable_resolution", 1),
    # If a name has several addresses, a new connection must not always get the first one.
    ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'),
    # A message of the request log has at most 64 MiB.
    ("grpc.max_receive_message_length", 65 * 1024 * 1024),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Pings detect a frozen node under a stream, which has no deadline.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.http2.ping_timeout_ms", 20_000),
    ("grpc.http2.max_pings_without_data", 0),
]


def open_channel(api: Any, core: Core, address: str) -> Any:
    """Opens a channel to one node. `api` is the module `grpc` or `grpc.aio`."""
    _runtime.prepare_channel(is_asyncio=api is not grpc)
    target, pem = f"dns:///{address}", core.settings.pem
    # grpcio cannot abort a connection attempt when the channel closes. This option limits the attempt.
    connect_ms = int(max(CONNECT_SECONDS_MIN, min(2 * core.settings.attempt_timeout, 20)) * 1000)
    options = [*_OPTIONS, ("grpc.min_reconnect_backoff_ms", connect_ms)]
    if pem is None:
        channel = api.insecure_channel(target, options)
    else:
        channel = api.secure_channel(target, grpc.ssl_channel_credentials(*pem), options)
    _runtime.track_channel(channel)
    return channel


def stub(create: Callable[..., Any], method: Method) -> Any:
    """Returns the callable of a method. `create` is a channel's `unary_unary`, or its like."""
    return create(method.path, lambda request: request.SerializeToString(), method.response.FromString)


@dataclass
class Connection:
    key: tuple[str, int]
    channel: Any
    calls: int = 0
    used_at: float = 0.0
    stubs: dict[Method, Any] = field(default_factory=dict)
    pipe: Any = None
    # Until this time, the connection opens no pipe.
    unary_until: float = 0.0

    def unary(self, method: Method) -> Any:
        if method not in self.stubs:
            self.stubs[method] = stub(self.channel.unary_unary, method)
        return self.stubs[method]


class Pool:
    """One channel for each endpoint and for each advertised node, opened at its first use.

    A channel is never closed during a call.
    """

    def __init__(self, api: Any, core: Core) -> None:
        self._api = api
        self._core = core
        self._lock = threading.Lock()
        self._connections: dict[tuple[str, int], Connection] = {}
        # For each endpoint, the earliest time of the next retirement, and the pause before it.
        self._retirements: dict[str, tuple[float, float]] = {}

    def acquire(self, send: Send) -> Connection:
        key = send.address, send.node
        with self._lock:
            connection = self._connections.get(key)
            if connection is None:
                channel = open_channel(self._api, self._core, send.address)
                connection = self._connections[key] = Connection(key, channel)
            connection.calls += 1
            connection.used_at = monotonic()
            return connection

    def should_discard(self, connection: Connection, error: Any, failure: Failure) -> bool:
        """Whether to retire the connection after a failed request. `error` is None for one of a pipe.

        One address may lead to several nodes, through a load balancer or a DNS name.
        """
        # The name of an address that leads to another cluster has to be resolved again.
        if error is not None and is_mismatch(error):
            return True
        address, node = connection.key
        if node:
            # gRPC would reconnect to an advertised address on its own, without a probe.
            return not failure.reason
        with self._lock:
            now, is_current = monotonic(), self._connections.get(connection.key) is connection
            due, pause = self._retirements.get(address, (-math.inf, 0.0))
            if not failure.is_about_node or not is_current or now < due:
                return False
            # Repeated timeouts may mean that connecting is slow, so each new connection gets more time.
            is_slow = failure.code == "DEADLINE_EXCEEDED" and now < due + RETIREMENT_PAUSE_MAX
            pause = min(pause * 2, RETIREMENT_PAUSE_MAX) if is_slow else RETIREMENT_PAUSE
            self._retirements[address] = now + pause, pause
            return True

    def pipe(self, connection: Connection, create: Callable[[], Any]) -> Any:
        """Returns the connection's open pipe, or None if its requests have to use unary calls."""
        with self._lock:
            if connection.pipe is None or not connection.pipe.is_open:
                if monotonic() < connection.unary_until:
                    return None
                connection.pipe = create()
            return connection.pipe

    def release(self, connection: Connection, discard: bool) -> bool:
        """Ends a call. Returns True if the caller has to close the connection."""
        with self._lock:
            connection.calls -= 1
            if (discard or self._core.closed) and self._connections.get(connection.key) is connection:
                del self._connections[connection.key]
            return connection.calls == 0 and self._connections.get(connection.key) is not connection

    def drain_idle(self) -> list[Connection]:
        """Removes the unused connections to advertised addresses. The caller has to close them."""
        oldest = monotonic() - IDLE_SECONDS_MAX
        with self._lock:
            idle = [
                key
                for key, it in self._connections.items()
                if key[1] and not it.calls and it.used_at < oldest
            ]
            return [self._connections.pop(key) for key in idle]

    def drain(self) -> list[Connection]:
        """Empties the pool. Returns the idle connections, which the caller has to close."""
        with self._lock:
            connections, self._connections = self._connections, {}
            return [connection for connection in connections.values() if connection.calls == 0]


def header(headers: Iterable[Any] | None, name: str) -> Any:
    return next((value for key, value in headers or () if key == name), None)


def is_mismatch(error: Any) -> bool:
    return header(error.trailing_metadata(), MISMATCH_HEADER) is not None


def with_deadline(request: Any, timeout: float) -> Any:
    if hasattr(request, "deadline_ms"):
        request.deadline_ms = server_deadline_ms(timeout)
    return request


def headers_of(error: Any) -> dict[str, Any]:
    """Returns the headers and the trailers of a `grpc.RpcError`."""
    return dict([*(error.initial_metadata() or ()), *(error.trailing_metadata() or ())])


def failure_of(error: Any) -> Failure:
    """Converts a `grpc.RpcError`."""
    code, message = error.code().name, error.details() or ""
    try:
        status = Status.FromString(header(error.trailing_metadata(), "grpc-status-details-bin") or b"")
        for detail in status.details:
            if detail.type_url.endswith("/google.rpc.ErrorInfo"):
                info = ErrorInfo.FromString(detail.value)
                if info.domain == "understudy":
                    return Failure(code, message, info.reason, dict(info.metadata))
    except DecodeError:
        # Malformed details prove nothing about the attempt, like missing ones.
        pass
    return Failure(code, message)
