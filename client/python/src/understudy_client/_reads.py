"""The plans of reads and scans."""

from collections import defaultdict
from collections.abc import Iterable
from typing import cast

from ._clock import monotonic
from ._core import Scope, call
from ._cursor import Cursor
from ._effects import COUNT, READ, READ_MANY, ROUTE, SCAN, Emit, Plan
from ._errors import Refused, UnderstudyError
from ._generated import naming_pb2, objects_pb2
from ._routing import call_primary
from ._sharding import shard_of, tag_of
from ._values import Data, Object, object_of, object_or_none, position_of, to_bytes

KEYS_PER_READ_MAX = 1000
PAGE_OBJECTS = 1000
ROUTE_AGE_MAX = 1.0
ROUTE_WAIT_MAX = 0.25


def get(scope: Scope, key: Data, deadline: float) -> Plan[Object | None]:
    return object_or_none((yield from read(scope, [to_bytes("key", key)], deadline)).objects[0])


def get_many(scope: Scope, keys: Iterable[Data]) -> Plan[list[Object | None]]:
    """In a namespace with transactions the result has to be a snapshot, so the read is never split there.

    That setting can be turned on at any time, so a split needs a recent route.
    """
    encoded, deadline = encode_keys(keys), scope.deadline()
    distinct = list(dict.fromkeys(encoded))
    if len(distinct) > KEYS_PER_READ_MAX and (yield from _recent_route(scope, deadline)).transactions:
        message = f"TOO_LARGE: in a namespace with transactions, a read has at most {KEYS_PER_READ_MAX} keys"
        metadata = {"applied": "no", "field": "keys", "limit": str(KEYS_PER_READ_MAX)}
        raise Refused(message, "TOO_LARGE", metadata)
    found: dict[bytes, Object | None] = {}
    for first in range(0, len(distinct), KEYS_PER_READ_MAX):
        batch = distinct[first : first + KEYS_PER_READ_MAX]
        objects = yield from _read_many(scope, batch, deadline)
        if objects is None:
            found.update((yield from _read_without_read_many(scope, distinct[first:], deadline)))
            break
        found.update(zip(batch, objects, strict=True))
    return [found[key] for key in encoded]


def count(scope: Scope, prefix: Data, start: Data, end: Data) -> Plan[int]:
    request = objects_pb2.CountRequest(
        namespace=scope.name,
        prefix=to_bytes("prefix", prefix),
        start=to_bytes("start", start),
        end=to_bytes("end", end),
    )
    total = 0
    while True:
        page = yield from call(scope.core, COUNT, request, scope.deadline(), None)
        total += int(page.count)
        if not page.page_token:
            return total
        request.page_token = page.page_token


def scan(scope: Scope, prefix: Data, start: Data, end: Data, limit: int | None, reverse: bool) -> Plan[None]:
    if limit is not None and limit < 0:
        raise ValueError(f"limit must not be negative, but is {limit}")
    request = objects_pb2.ScanRequest(
        namespace=scope.name,
        prefix=to_bytes("prefix", prefix),
        start=to_bytes("start", start),
        end=to_bytes("end", end),
        reverse=reverse,
    )
    while limit is None or limit > 0:
        request.limit = min(limit or PAGE_OBJECTS, PAGE_OBJECTS)
        page = yield from call(scope.core, SCAN, request, scope.deadline(), None)
        if reverse and not page.reversed:
            message = "UNIMPLEMENTED: the node's version cannot scan in reverse"
            raise Refused(message, "UNIMPLEMENTED", {"applied": "no"})
        for stored in page.objects:
            yield Emit(object_of(stored))
        if not page.page_token:
            return
        request.page_token = page.page_token
        if limit is not None:
            limit -= len(page.objects)


def cursor(scope: Scope, prefix: Data, *, all_shards: bool = True) -> Plan[Cursor]:
    """Returns the current end of each shard's log, which the first page of a scan reports.

    Without `all_shards`, a prefix with a tag needs only the tag's shard.
    """
    prefix = to_bytes("prefix", prefix)
    # A node reads all shards for a tag only if a scan of keys has the limit 1.
    limit = 1 if all_shards or tag_of(prefix) == prefix else 2
    request = objects_pb2.ScanRequest(namespace=scope.name, prefix=prefix, limit=limit, keys_only=True)
    deadline = scope.deadline()
    # The id is read first, so that the positions of a deleted namespace never get its successor's id.
    namespace_id, _ = yield from layout(scope, deadline)
    page = yield from call(scope.core, SCAN, request, deadline, None)
    return Cursor(namespace_id, {shard: (position_of(token),) for shard, token in page.tokens.items()})


def layout(scope: Scope, deadline: float) -> Plan[tuple[int, int]]:
    """Returns the namespace's id and its number of shards."""
    found = yield from route(scope, deadline)
    return found.namespace_id, found.shard_count


def route(scope: Scope, deadline: float) -> Plan[naming_pb2.RouteResponse]:
    # A server would respond to an empty name with a route that lists only the nodes.
    if not scope.name:
        details = {"applied": "no", "field": "namespace"}
        raise Refused("FIELD_INVALID: namespace is empty", "FIELD_INVALID", details)
    request = naming_pb2.RouteRequest(namespace=scope.name, site=scope.core.settings.site)
    return cast(naming_pb2.RouteResponse, (yield from call(scope.core, ROUTE, request, deadline, None)))


def _recent_route(scope: Scope, deadline: float) -> Plan[naming_pb2.RouteResponse]:
    """Returns a route that is at most a second old, or the previous one if the lookup fails or is slow."""
    now, cached = monotonic(), scope.route
    if cached and now - cached[1] <= ROUTE_AGE_MAX:
        return cached[0]
    try:
        found = yield from route(scope, min(deadline, now + ROUTE_WAIT_MAX) if cached else deadline)
    except UnderstudyError:
        if not cached:
            raise
        return cached[0]
    scope.route = found, now
    return found


def _read_many(scope: Scope, keys: list[bytes], deadline: float) -> Plan[list[Object | None] | None]:
    """Reads keys of any shards. The result is None if the server does not implement the call."""
    request = objects_pb2.ReadManyRequest(namespace=scope.name, keys=keys)
    try:
        response = yield from call(scope.core, READ_MANY, request, deadline, None, optional=True)
    except Refused as error:
        if error.reason != "TOO_LARGE" or len(keys) < 2:
            raise
        if (yield from _recent_route(scope, deadline)).transactions:
            raise
        # The objects do not fit into one response.
        half = len(keys) // 2
        front = yield from _read_many(scope, keys[:half], deadline)
        back = yield from _read_many(scope, keys[half:], deadline)
        return None if front is None or back is None else front + back
    return None if response is None else [object_or_none(found) for found in response.objects]


def _read_without_read_many(
    scope: Scope, keys: list[bytes], deadline: float
) -> Plan[dict[bytes, Object | None]]:
    """Old nodes and managers do not implement `ReadMany`."""
    try:
        return (yield from _read_by_shard(scope, keys, deadline))
    except Refused as error:
        if error.reason != "CROSS_SHARD":
            raise
    # The namespace has grown, or was created again with another layout.
    scope.route = None
    return (yield from _read_by_shard(scope, keys, deadline))


def _read_by_shard(scope: Scope, keys: list[bytes], deadline: float) -> Plan[dict[bytes, Object | None]]:
    recent = yield from _recent_route(scope, deadline)
    shards = 1 if recent.transactions else recent.shard_count
    groups = defaultdict(list)
    for key in keys:
        groups[shard_of(key, shards)].append(key)
    found: dict[bytes, Object | None] = {}
    for group in groups.values():
        for first in range(0, len(group), KEYS_PER_READ_MAX):
            batch = group[first : first + KEYS_PER_READ_MAX]
            response = yield from read(scope, batch, deadline)
            found.update(zip(batch, map(object_or_none, response.objects), strict=True))
    return found


def read(scope: Scope, keys: list[bytes], deadline: float) -> Plan[objects_pb2.ReadResponse]:
    """Reads the keys as one snapshot."""
    request = objects_pb2.ReadRequest(namespace=scope.name, keys=keys, site=scope.core.settings.site)
    return call_primary(scope, min(keys), READ, request, deadline, None)


def encode_keys(keys: Iterable[Data]) -> list[bytes]:
    if isinstance(keys, str | bytes):
        raise TypeError("keys must be a collection of keys, not a single key")
    return [to_bytes("key", key) for key in keys]
