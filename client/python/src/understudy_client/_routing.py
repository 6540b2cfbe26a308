"""Sends the first attempt of a request straight to its shard's primary, if the client can reach that node.

- A route is only a hint. A request names no shard and allows forwarding, so any node can serve it. A
  response from another node than the expected one causes a new lookup.
- No call waits for a lookup or a connection. Both happen in the background, while calls use the endpoints.
- An advertised address first gets a *probe*: an empty call without the token. Requests follow only if the
  response names the expected cluster and node, and only while that connection stays open. So an
  unreachable address gets no attempt, which would make the outcome of a write unknown.
- A direct attempt takes at most half of the call's time. All further attempts go to the endpoints.
"""

from typing import Any

from google.protobuf.empty_pb2 import Empty

from ._clock import monotonic
from ._core import (
    RETRY_SECONDS_MIN,
    Attempts,
    Core,
    Scope,
    checked_size,
    error_for,
    retry,
    wait_for_room,
)
from ._effects import (
    CLUSTER_HEADER,
    EXECUTE,
    HEALTH,
    MEMBER_HEADER,
    MISMATCH_HEADER,
    ROUTE,
    Background,
    Method,
    Plan,
    Send,
)
from ._failure import Failure
from ._generated.naming_pb2 import RouteRequest
from ._routes import BACKGROUND_TIMEOUT, Node, Route
from ._turns import Turn, weight_of

# A call with less time could not fall back to an endpoint, so it starts there.
DIRECT_SECONDS_MIN = 4 * RETRY_SECONDS_MIN
BATCHED_BYTES_MAX = 64 * 1024
# No node has the id 0. So a server refuses the probe with its own ids before it asks for credentials, and
# its audit log records no unauthenticated call.
PROBE_HEADERS = ((MEMBER_HEADER, "node-0"),)


def call_primary(
    scope: Scope, key: bytes, method: Method, request: Any, deadline: float, write: Attempts | None
) -> Plan[Any]:
    """Like `call`, for an `Execute` or a `Read` whose smallest key is `key`."""
    core = scope.core
    turns, turn, size = core.turns.get(), Turn(), checked_size(request)
    weight = weight_of(size)
    try:
        turns.enter_flight(turn, weight)
        if not turn.is_due:
            yield from wait_for_room(core, turn, deadline, write)
        # A call of its own is cheaper for a lone request, and lets no request wait behind a large one.
        is_batched = turns.load > weight and size <= BATCHED_BYTES_MAX and not (write and write.is_urgent)
        batch_bytes, remaining = size if is_batched else 0, deadline - monotonic()
        # A probe needs the cluster's id. It is unknown before the first response, and old nodes send none.
        is_direct = core.settings.direct_routing and core.cluster_id and not core.closed
        if not is_direct or remaining < DIRECT_SECONDS_MIN:
            return (yield from retry(core, method, request, deadline, write, batch_bytes))
        route = core.routes.route(scope.name)
        if route.is_stale and route.lookups.try_start():
            yield _lookup(core, scope.name, route)
        location = route.primary_of(key)
        node = None if location is None else core.routes.node(location)
        response = None
        if node is not None and node.is_usable():
            timeout = min(core.settings.attempt_timeout, remaining / 2)
            node.on_request_sent()
            response = yield Send(node.address, method, request, timeout, node.id, batch_bytes)
            if isinstance(response, Failure):
                _on_direct_failure(route, node, response, write)
                response = None
            else:
                node.on_request_success()
        elif node is not None and node.probes.try_start():
            yield _probe(core, route, node)
        if response is None:
            response = yield from retry(core, method, request, deadline, write, batch_bytes)
        if node is None or node.id != (response.primary_node if method is EXECUTE else response.node):
            route.is_stale = True
        return response
    finally:
        turns.leave_flight(turn, weight)


def _on_direct_failure(route: Route, node: Node, response: Failure, write: Attempts | None) -> None:
    """Raises the error of the call, unless it can continue at the endpoints."""
    if write is not None and response.may_have_run:
        write.may_have_run = True
    # A probe has shown that this server is a node, so UNIMPLEMENTED is not the refusal of a manager.
    if response.ends_call or response.reason == "UNIMPLEMENTED":
        raise error_for(response, write)
    node.on_request_failure()
    route.is_stale = True


def _lookup(core: Core, namespace: str, route: Route) -> Background:
    address = core.endpoints.address

    def on_result(response: Any, headers: dict[str, Any]) -> bool:
        if not isinstance(response, Failure):
            route.update(response)
            return True
        route.lookups.on_failure()
        # While all requests are direct, only a lookup can notice that the endpoint is down.
        if not response.is_final and response.code != "CANCELLED":
            core.endpoints.address_after(address)
        return MISMATCH_HEADER not in headers

    send = Send(
        address, ROUTE, RouteRequest(namespace=namespace, site=core.settings.site), BACKGROUND_TIMEOUT
    )
    return Background(send, core.headers(), on_result)


def _probe(core: Core, route: Route, node: Node) -> Background:
    def on_result(response: Any, headers: dict[str, Any]) -> bool:
        if (headers.get(CLUSTER_HEADER), headers.get(MEMBER_HEADER)) == (core.cluster_id, f"node-{node.id}"):
            node.mark_usable()
            return True
        node.probes.on_failure()
        # The node may have moved to another address.
        route.is_stale = True
        return False

    return Background(
        Send(node.address, HEALTH, Empty(), BACKGROUND_TIMEOUT, node.id), PROBE_HEADERS, on_result
    )
