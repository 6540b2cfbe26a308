"""The interface between the core, which does no I/O, and the drivers, which do.

Each call is a generator, called a plan. The plan yields effects. A driver performs each effect, and
sends its result into the plan.
"""

import math
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeVar

from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from ._generated import cluster_pb2, naming_pb2, objects_pb2, request_log_pb2
from ._turns import Turn

CLUSTER_HEADER = "understudy-cluster-id"
MEMBER_HEADER = "understudy-member-id"
MISMATCH_HEADER = "understudy-mismatch"


class Method(NamedTuple):
    path: str
    response: type[Message]


EXECUTE = Method("/understudy.v1.Objects/Execute", objects_pb2.ExecuteResponse)
EXECUTE_STREAM = Method("/understudy.v1.Objects/ExecuteStream", objects_pb2.StreamResponse)
READ = Method("/understudy.v1.Objects/Read", objects_pb2.ReadResponse)
READ_MANY = Method("/understudy.v1.Objects/ReadMany", objects_pb2.ReadManyResponse)
COUNT = Method("/understudy.v1.Objects/Count", objects_pb2.CountResponse)
SCAN = Method("/understudy.v1.Objects/Scan", objects_pb2.ScanResponse)
WATCH = Method("/understudy.v1.Objects/Watch", objects_pb2.WatchResponse)
FOLLOW = Method("/understudy.v1.RequestLog/Follow", request_log_pb2.FollowResponse)
ROUTE = Method("/understudy.v1.Naming/Route", naming_pb2.RouteResponse)
CREATE_NAMESPACE = Method("/understudy.v1.Cluster/CreateNamespace", cluster_pb2.NamespaceInfo)
DELETE_NAMESPACE = Method("/understudy.v1.Cluster/DeleteNamespace", cluster_pb2.DeleteNamespaceResponse)
# The library reads only the headers of the response.
HEALTH = Method("/grpc.health.v1.Health/Check", Empty)


@dataclass(slots=True)
class Send:
    """Sends one request. The result is the response or a `Failure`.

    `node` is the id of the node that advertises the address, or 0 for an endpoint. A call to a node uses
    only a connection that is already open, and otherwise fails without being sent.

    If `batch_bytes` is not 0, it is the request's size, and the request may share a message with others.
    """

    address: str
    method: Method
    request: Message
    timeout: float
    node: int = 0
    batch_bytes: int = 0


@dataclass
class Background:
    """Starts a unary call, which may open a connection to a node. The plan continues at once.

    `on_result` gets the response or a `Failure`, and the server's headers. It returns whether to keep the
    connection.
    """

    send: Send
    headers: tuple[tuple[str, str], ...]
    on_result: Callable[[Any, dict[str, Any]], bool]


@dataclass
class Sleep:
    """Pauses the plan. The pause ends early if the turn is due, or the client is closed."""

    seconds: float
    turn: Turn = field(default_factory=Turn)


@dataclass
class Invoke:
    """Calls a function of the application. The result is its value and None, or None and its exception."""

    function: Callable[[Any], Any]
    argument: Any


@dataclass
class Subscribe:
    """Closes the plan's streams, and opens one stream for each request on a new connection."""

    address: str
    method: Method
    requests: Mapping[int, Message]


class Unsubscribe:
    """Closes the plan's streams."""


@dataclass
class Receive:
    """Waits for any stream. The result is the key of its request, and a message or a `Failure`.

    After `timeout` seconds, the result is -1 and `STREAM_SILENT`.
    """

    timeout: float = math.inf


@dataclass
class Emit:
    """Passes an item to the application's loop."""

    item: Any


T = TypeVar("T")
Plan = Generator[Send | Background | Sleep | Invoke | Subscribe | Unsubscribe | Receive | Emit, Any, T]
