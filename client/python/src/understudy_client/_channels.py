"""The parts of the gRPC transport that both drivers share."""

import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from ._core import Core
from ._effects import Method
from ._failure import Failure
from ._generated.error_details_pb2 import ErrorInfo, Status

STREAM_ENDED = Failure("UNAVAILABLE", "the server ended the stream")

_OPTIONS = [
    # The library has to see every attempt, or it could not know whether a write may have run.
    ("grpc.enable_retries", 0),
    # A new channel must get a new connection, in particular after a fork.
    ("grpc.use_local_subchannel_pool", 1),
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
    target, pem = f"dns:///{address}", core.settings.pem
    if pem is None:
        return api.insecure_channel(target, _OPTIONS)
    return api.secure_channel(target, grpc.ssl_channel_credentials(*pem), _OPTIONS)


def stub(create: Callable[..., Any], method: Method) -> Any:
    """Returns the callable of a method. `create` is a channel's `unary_unary` or `unary_stream`."""
    return create(method.path, lambda request: request.SerializeToString(), method.response.FromString)


@dataclass
class Connection:
    address: str
    channel: Any
    calls: int = 0
    stubs: dict[Method, Any] = field(default_factory=dict)

    def unary(self, method: Method) -> Any:
        if method not in self.stubs:
            self.stubs[method] = stub(self.channel.unary_unary, method)
        return self.stubs[method]


class Pool:
    """One channel for each node, opened at its first use. A channel is never closed during a call."""

    def __init__(self, api: Any, core: Core) -> None:
        self._api = api
        self._core = core
        self._lock = threading.Lock()
        self._connections: dict[str, Connection] = {}

    def acquire(self, address: str) -> Connection:
        with self._lock:
            if address not in self._connections:
                self._connections[address] = Connection(address, open_channel(self._api, self._core, address))
            self._connections[address].calls += 1
            return self._connections[address]

    def release(self, connection: Connection, discard: bool) -> bool:
        """Ends a call. Returns True if the caller has to close the channel."""
        with self._lock:
            connection.calls -= 1
            if (discard or self._core.closed) and self._connections.get(connection.address) is connection:
                del self._connections[connection.address]
            return connection.calls == 0 and self._connections.get(connection.address) is not connection

    def drain(self) -> list[Any]:
        """Empties the pool. Returns the idle channels, which the caller has to close."""
        with self._lock:
            connections, self._connections = self._connections, {}
            return [connection.channel for connection in connections.values() if connection.calls == 0]


def header(headers: Iterable[Any] | None, name: str) -> Any:
    return next((value for key, value in headers or () if key == name), None)


def is_wrong_server(error: Any) -> bool:
    """Whether the address leads to another cluster, so that its name has to be resolved again."""
    return header(error.trailing_metadata(), "understudy-mismatch") is not None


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
