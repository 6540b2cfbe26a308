"""The plans that create and delete namespaces. Nodes pass these commands on to the managers."""

from typing import Any, Literal, TypeVar

from . import _reads
from ._clock import monotonic
from ._core import BACKOFF_FIRST, BACKOFF_MAX, Attempts, Rotation, Scope, call
from ._effects import CREATE_NAMESPACE, DELETE_NAMESPACE, ROUTE, Method, Plan, Sleep
from ._errors import NotApplied, OutcomeUnknown, Refused
from ._generated.cluster_pb2 import CreateNamespaceRequest, DeleteNamespaceRequest, NamespacePolicy
from ._generated.naming_pb2 import RouteRequest
from ._requests import Request, retryable
from ._settings import is_address

T = TypeVar("T")
Mode = Literal["lazy", "in_sync"]

_MODES = {
    None: NamespacePolicy.MODE_UNSPECIFIED,
    "lazy": NamespacePolicy.MODE_LAZY,
    "in_sync": NamespacePolicy.MODE_IN_SYNC,
}


def policy(mode: Mode | None, transactions: bool, **numbers: int | None) -> NamespacePolicy:
    if mode not in _MODES:
        raise ValueError(f"mode must be 'lazy' or 'in_sync', not {mode!r}")
    result = NamespacePolicy(mode=_MODES[mode], transactions=bool(transactions) or None)
    for name, number in numbers.items():
        if number is None:
            continue
        if isinstance(number, bool) or not isinstance(number, int):
            raise TypeError(f"{name} must be int, not {type(number).__name__}")
        # The servers would read 0 as their default.
        if not 0 < number < 2**32:
            raise ValueError(f"{name} must be a positive 32-bit number, not {number}")
        setattr(result, name, number)
    return result


def create(scope: Scope, policy: NamespacePolicy, if_not_exists: bool, handle: T) -> Plan[T]:
    """Returns `handle` once every shard has a primary."""
    request = CreateNamespaceRequest(name=scope.name, policy=policy, if_not_exists=if_not_exists)
    command = _Command(scope, CREATE_NAMESPACE, request)

    def plan() -> Plan[T]:
        deadline = scope.deadline()
        created = yield from command.response(deadline)
        yield from _wait_for_primaries(scope, created.id, deadline)
        return handle

    return (yield from retryable(plan))


def delete(scope: Scope, if_exists: bool) -> Plan[bool]:
    command = _Command(scope, DELETE_NAMESPACE, DeleteNamespaceRequest(name=scope.name))

    def plan() -> Plan[bool]:
        try:
            yield from command.response(scope.deadline())
        except Refused as error:
            if if_exists and error.reason == "NOT_FOUND":
                return False
            raise
        return True

    return (yield from retryable(plan))


class _Command(Request):
    def __init__(self, scope: Scope, method: Method, message: Any) -> None:
        attempts = Attempts(may_have_run=False, stored_refusals=("ALREADY_EXISTS", "NOT_FOUND"))
        super().__init__(scope, message, attempts)
        self._method = method
        self._take_id()

    def _call(self, deadline: float) -> Plan[Any]:
        try:
            managers = yield from _managers(self._scope, deadline)
        except NotApplied as error:
            if not self._attempts.may_have_run:
                raise
            message = f"the command may have run; the last error was {error}"
            raise OutcomeUnknown(message, error.reason, {"applied": "unknown"}) from None
        core, attempts = self._scope.core, self._attempts
        return (yield from call(core, self._method, self._message, deadline, attempts, servers=managers))


def _managers(scope: Scope, deadline: float) -> Plan[Rotation]:
    """Returns the endpoints, followed by the managers' addresses, which older nodes need."""
    core, found = scope.core, []
    if core.settings.direct_routing:
        route = yield from call(core, ROUTE, RouteRequest(site=core.settings.site), deadline, None)
        found = [address for address in route.managers if is_address(address)]
    addresses = list(dict.fromkeys([core.endpoints.address, *core.settings.addresses, *found]))
    return Rotation(addresses, addresses[0])


def _wait_for_primaries(scope: Scope, namespace_id: int, deadline: float) -> Plan[None]:
    pause = BACKOFF_FIRST
    while True:
        try:
            route = yield from _reads.route(scope, deadline)
            # A node may still know an earlier namespace of this name.
            if route.namespace_id >= namespace_id and all(shard.primary for shard in route.shards):
                return
            cause, reason = "some shards have no primary", "NO_PRIMARY"
        except NotApplied as error:
            cause, reason = str(error), error.reason
        if scope.core.closed or monotonic() + pause > deadline:
            raise OutcomeUnknown(f"the namespace was created, but is not ready: {cause}", reason)
        yield Sleep(pause)
        pause = min(pause * 1.5, BACKOFF_MAX)
