"""The plans of watches and log followers, which resume at their cursor when a stream breaks."""

import math
from collections.abc import Iterable
from typing import Generic, TypeVar

from . import _reads
from ._clock import monotonic
from ._core import CLOSED, Scope, error_for
from ._cursor import START, Cursor, advance, checked, divergence_point, restart
from ._effects import FOLLOW, WATCH, Emit, Plan, Receive, Sleep, Subscribe, Unsubscribe
from ._errors import Refused, UnderstudyError
from ._events import Change, Gap, Progress, Undo, changes_of, transaction_id_of
from ._failure import STREAM_SILENT, Failure
from ._generated.naming_pb2 import RouteResponse
from ._generated.objects_pb2 import WatchRequest, WatchResponse
from ._generated.request_log_pb2 import FollowRequest
from ._generated.types_pb2 import LogRecord, Outcome
from ._settings import TIMEOUT_MAX
from ._sharding import shards_of_prefix
from ._values import Data, Position, position_of, to_bytes, to_pair

C = TypeVar("C", bound=Cursor)

# A follower has one stream for each shard, and the blocking driver has one thread for each stream.
FOLLOWED_SHARDS_MAX = 128
# A watch gets a message every second. A message that is due may take this long, plus the attempt timeout.
SILENCE_SECONDS = 3
# These records list the changes that an orphan would have made.
WITHOUT_EFFECT = (LogRecord.KIND_CONFLICT, LogRecord.KIND_DISCARDED)
# Every node is asked this often for a namespace that is newer than its route. That takes about a second.
ROUTE_ROUNDS = 8


class Grown(Exception):
    """The namespace has grown since a cursor was made. Applications never see this exception."""

    def __init__(self, cursor: Cursor, old_count: int, route: RouteResponse) -> None:
        self.cursor = cursor
        self.old_count = old_count
        self.namespace_id = route.namespace_id
        self.shard_count = route.shard_count


class Reconnects:
    """Chooses the node for a plan's streams, and fails if one stream stays broken for the timeout."""

    def __init__(self, scope: Scope) -> None:
        if scope.core.closed:
            raise error_for(CLOSED, None)
        self.address = scope.core.endpoints.address
        # The longest wait for a message that is due.
        self.silence_max = SILENCE_SECONDS + scope.core.settings.attempt_timeout
        self._scope = scope
        # Each broken stream has a deadline and a number of failures.
        self._broken: dict[int, tuple[float, int]] = {}

    def on_response(self, stream: int) -> None:
        self._broken.pop(stream, None)

    def on_failure(self, stream: int, failure: Failure) -> Plan[None]:
        endpoints = self._scope.core.endpoints
        if self._scope.core.closed:
            return
        if failure is STREAM_SILENT:
            # A large message on a slow link needs more time.
            self.silence_max = min(self.silence_max * 1.5, SILENCE_SECONDS + TIMEOUT_MAX)
        deadline, failures = self._broken.get(stream, (self._scope.deadline(), 0))
        # The application may have spent the time, so every node gets a chance first.
        is_overdue = monotonic() > deadline and failures >= len(endpoints.addresses)
        if failure.is_final or is_overdue:
            raise error_for(failure, None)
        self._broken[stream] = deadline, failures + 1
        self.address = endpoints.address_after(self.address)
        yield Sleep(endpoints.backoff(failures + 1))


class Watch(Generic[C]):
    """A watch of some shards. `cursor` is a new object after each event that has moved it."""

    def __init__(self, scope: Scope, prefix: bytes, cursor: C, shard_count: int) -> None:
        self.cursor = cursor
        self._scope = scope
        self._prefix = prefix
        self._shard_count = shard_count
        self._shards = shards_of_prefix(prefix, shard_count)
        self._reconnects = Reconnects(scope)
        self._is_open = False

    def next(self) -> Plan[Change | Gap | Progress | None]:
        """Returns the event of the next message, or None if the client is closed."""
        scope, reconnects = self._scope, self._reconnects
        is_checked = self._is_open
        while not scope.core.closed:
            if not self._is_open:
                after = {shard: to_pair(self.cursor.position(shard)) for shard in self._shards}
                request = WatchRequest(namespace=scope.name, prefix=self._prefix, after=after)
                request.shard_count = self._shard_count
                yield Subscribe(reconnects.address, WATCH, {0: request})
                self._is_open = True
            _, message = yield Receive(reconnects.silence_max)
            if isinstance(message, Failure):
                self._is_open = is_checked = False
                yield from reconnects.on_failure(0, message)
                yield from check_namespace(scope, self.cursor)
            # Progress without a position shows only that the node is alive, not that the watch works.
            elif message.progress.positions or not message.HasField("progress"):
                reconnects.on_response(0)
                if not is_checked:
                    # The namespace may have been created again just before the stream opened.
                    yield from check_namespace(scope, self.cursor)
                if not scope.core.closed:
                    return self._event_of(message)
        return None

    def _event_of(self, message: WatchResponse) -> Change | Gap | Progress:
        # An older node also reports on shards that cannot have the prefix.
        if message.HasField("gap") and message.gap.shard in self._shards:
            self.cursor = restart(self.cursor, message.gap.shard, position_of(message.gap.first))
            return Gap(message.gap.shard, self.cursor)
        change = message.change
        if message.HasField("change") and self._advance(change.shard, position_of(change.pair)):
            objects = changes_of(change.changes, self._prefix)
            marks = (
                change.expired,
                False,
                change.across_shards,
                transaction_id_of(change),
                change.parts or None,
            )
            return Change(change.shard, position_of(change.pair), objects, self.cursor, *marks)
        for shard, pair in message.progress.positions.items():
            self._advance(shard, position_of(pair))
        return Progress(self.cursor)

    def _advance(self, shard: int, position: Position) -> bool:
        is_new = shard in self._shards and position > self.cursor.position(shard)
        if is_new:
            self.cursor = advance(self.cursor, shard, position)
        return is_new


def until_closed(scope: Scope, plan: Plan[None]) -> Plan[None]:
    """Runs a stream's plan. If the client is closed meanwhile, the stream ends without an error."""
    if scope.core.closed:
        raise error_for(CLOSED, None)
    try:
        yield from plan
    except UnderstudyError:
        if not scope.core.closed:
            raise


def watch(scope: Scope, prefix: Data, cursor: Cursor | None, progress: bool) -> Plan[None]:
    prefix = to_bytes("prefix", prefix)
    if cursor is None:
        cursor = yield from _reads.cursor(scope, prefix, all_shards=False)
    cursor, has_begun = checked(cursor), False
    while True:
        try:
            _, shard_count = yield from start(scope, cursor)
            stream = Watch(scope, prefix, cursor, shard_count)
            while (event := (yield from stream.next())) is not None:
                if progress and not has_begun:
                    yield Emit(Progress(cursor))
                if not isinstance(event, Progress) or (progress and event.cursor is not cursor):
                    yield Emit(event)
                cursor, has_begun = event.cursor, True
            return
        except Grown as error:
            grown = error
        yield Unsubscribe()
        # The new positions are read first, so that the application's read after a gap covers all of it.
        ends = (yield from _reads.cursor(scope, prefix, all_shards=False))._ends
        if progress and not has_begun:
            yield Emit(Progress(cursor))
        counts = grown.old_count, grown.shard_count
        *others, last = sorted({shard for count in counts for shard in shards_of_prefix(prefix, count)})
        # An application that stops before the last gap gets all of them again.
        for shard in others:
            yield Emit(Gap(shard, cursor))
        cursor, has_begun = Cursor(grown.namespace_id, ends), True
        yield Emit(Gap(last, cursor))


def follow(
    scope: Scope,
    cursor: Cursor | None,
    prefix: Data,
    shards: Iterable[int] | None,
    progress: bool,
    all_parts: bool,
) -> Plan[None]:
    prefix = to_bytes("prefix", prefix)
    cursor = None if cursor is None else checked(cursor)
    selected = None if shards is None else set(shards)
    while True:
        try:
            cursor, shard_count = yield from start(scope, cursor)
            followed = _followed(prefix, selected, cursor, shard_count)
            yield from _follow(scope, cursor, prefix, followed, shard_count, progress, all_parts)
            return
        except Grown as grown:
            yield Unsubscribe()
            old = grown.cursor
            # The log of a new shard has no version 1, so each of these shards begins with a gap.
            selected_from = 0 if selected is None else old._selected_from or grown.old_count
            cursor = Cursor(grown.namespace_id, _selected_from=selected_from)
            followed = _followed(prefix, selected, cursor, grown.shard_count)
            if selected is None:
                # The shard of a tag may have another index now.
                for shard in set(shards_of_prefix(prefix, grown.old_count)) - followed:
                    yield Emit(Gap(shard, old))


def _followed(prefix: bytes, selected: set[int] | None, cursor: Cursor, shard_count: int) -> set[int]:
    """Returns the shards that have the keys of the selected ones, or else those of the prefix."""
    shards = set(shards_of_prefix(prefix, shard_count))
    if selected is not None:
        count = cursor._selected_from or shard_count
        if not selected.issubset(range(count)):
            subject = "the cursor's follower began with" if cursor._selected_from else "the namespace has"
            raise ValueError(f"{subject} only the shards 0 to {count - 1}")
        shards = {shard for shard in range(shard_count) if shard % count in selected}
    if not 0 < len(shards) <= FOLLOWED_SHARDS_MAX:
        raise ValueError(f"a follower reads 1 to {FOLLOWED_SHARDS_MAX} shards; select them with shards=")
    return shards


def _follow(
    scope: Scope,
    cursor: Cursor,
    prefix: bytes,
    shards: set[int],
    shard_count: int,
    progress: bool,
    all_parts: bool,
) -> Plan[None]:
    reconnects = Reconnects(scope)
    while not scope.core.closed:
        requests = {shard: follow_request(scope, shard, cursor.position(shard), prefix) for shard in shards}
        for request in requests.values():
            request.shard_count = shard_count
        yield Subscribe(reconnects.address, FOLLOW, requests)
        # Only the first message of each stream is certain to come.
        awaited = set(shards)
        while not scope.core.closed:
            shard, message = yield Receive(reconnects.silence_max if awaited else math.inf)
            if isinstance(message, Failure):
                if message.is_final:
                    # The log of another namespace, or of another layout, would cause the same failures.
                    yield from check_namespace(scope, cursor)
                    if scope.core.closed:
                        return
                event = _recover(cursor, shard, message)
                if event is None:
                    yield from reconnects.on_failure(min(awaited) if shard < 0 else shard, message)
                    if message.reason == "STARTING":
                        # The node may know another number of shards.
                        yield from check_namespace(scope, cursor)
                else:
                    cursor = event.cursor
                    yield Emit(event)
                break
            reconnects.on_response(shard)
            awaited.discard(shard)
            reported = cursor
            for record in message.records:
                if position_of(record.pair) > cursor.position(shard):
                    cursor = advance(cursor, shard, position_of(record.pair))
                    if change := change_of(record, shard, cursor, prefix, all_parts=all_parts):
                        reported = cursor
                        yield Emit(change)
            if position_of(message.through) > cursor.position(shard):
                cursor = advance(cursor, shard, position_of(message.through))
            if progress and cursor is not reported:
                yield Emit(Progress(cursor))
        yield from check_namespace(scope, cursor)


def change_of(
    record: LogRecord,
    shard: int,
    cursor: Cursor,
    prefix: bytes,
    last_key: bytes | None = None,
    *,
    all_parts: bool = False,
) -> Change | None:
    """Returns the record's changes of keys with the prefix, up to `last_key`, if it has any."""
    changes = (change for change in record.changes if last_key is None or change.key <= last_key)
    objects = changes_of(changes, prefix)
    is_wanted_part = all_parts and record.across_shards and record.outcome.status == Outcome.STATUS_APPLIED
    if not (objects or is_wanted_part) or record.kind in WITHOUT_EFFECT:
        return None
    expired, merged = record.kind == LogRecord.KIND_EXPIRED, record.kind == LogRecord.KIND_MERGED
    part = record.across_shards, transaction_id_of(record), record.parts or None
    return Change(shard, position_of(record.pair), objects, cursor, expired, merged, *part)


def start(scope: Scope, cursor: Cursor | None) -> Plan[tuple[Cursor, int]]:
    """Returns the cursor, or else one before the first record, and the namespace's number of shards."""
    endpoints, deadline = scope.core.endpoints, scope.deadline()
    for failures in range(1, ROUTE_ROUNDS * len(endpoints.addresses) + 1):
        route = yield from _reads.route(scope, deadline)
        if cursor is None or cursor._namespace_id <= route.namespace_id:
            break
        # Ids rise, so the node may not have learned of a growth yet.
        endpoints.address_after(endpoints.address)
        yield Sleep(endpoints.backoff(failures))
    cursor = cursor or Cursor(route.namespace_id)
    _check_route(scope, cursor, route)
    return cursor, route.shard_count


def check_namespace(scope: Scope, cursor: Cursor) -> Plan[None]:
    """Fails if the name no longer means the cursor's namespace, and raises `Grown` after a growth."""
    route = yield from _reads.route(scope, scope.deadline())
    # A lower id comes from a node that is behind.
    if route.namespace_id > cursor._namespace_id:
        _check_route(scope, cursor, route)


def _check_route(scope: Scope, cursor: Cursor, route: RouteResponse) -> None:
    for earlier in route.earlier:
        if earlier.namespace_id == cursor._namespace_id:
            raise Grown(cursor, earlier.shard_count, route)
    if cursor._namespace_id != route.namespace_id:
        message = f"the cursor belongs to another namespace, or {scope.name!r} was deleted and created again"
        raise Refused(f"NAMESPACE_UNKNOWN: {message}", "NAMESPACE_UNKNOWN", {"applied": "no"})


def follow_request(
    scope: Scope, shard: int, after: Position, prefix: bytes, *, follow: bool = True
) -> FollowRequest:
    request = FollowRequest(
        namespace=scope.name, shard=shard, follow=follow, key_prefix=prefix, view=FollowRequest.VIEW_CHANGES
    )
    if after.epoch == 0:
        request.from_version = after.version + 1
    else:
        request.after.CopyFrom(to_pair(after))
    return request


def _recover(cursor: Cursor, shard: int, failure: Failure) -> Undo | Gap | None:
    """Returns the event for a cursor that is no longer in the log, or None for any other failure."""
    if failure.reason == "COMPACTED":
        first = failure.metadata.get("first", "").rpartition(".")[2]
        if first.isdecimal():
            return Gap(shard, restart(cursor, shard, Position(0, max(int(first) - 1, 0))))
    if failure.reason == "FORKED":
        epoch, _, version = failure.metadata.get("cut", "").partition(".")
        if epoch.isdecimal() and version.isdecimal():
            shared = divergence_point(cursor, shard, Position(int(epoch), int(version)))
            if shared is None:
                return Gap(shard, restart(cursor, shard, START))
            return Undo(shard, shared, advance(cursor, shard, shared))
    return None
