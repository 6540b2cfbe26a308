"""The plans of watches and log followers, which resume at their cursor when a stream breaks."""

import time
from collections.abc import Iterable

from . import _reads
from ._core import CLOSED, Scope, error_for
from ._cursor import START, Cursor, advance, divergence_point, restart
from ._effects import FOLLOW, WATCH, Emit, Plan, Receive, Sleep, Subscribe
from ._errors import Refused, UnderstudyError
from ._events import Change, Gap, Undo, changes_of, transaction_id_of
from ._failure import Failure
from ._generated.objects_pb2 import WatchRequest
from ._generated.request_log_pb2 import FollowRequest
from ._generated.types_pb2 import LogRecord
from ._values import Data, Position, position_of, to_bytes, to_pair

# A follower has one stream for each shard, and the blocking driver has one thread for each stream.
FOLLOWED_SHARDS_MAX = 128
# These records list the changes that a cut-off write would have made.
_WITHOUT_EFFECT = (LogRecord.KIND_CONFLICT, LogRecord.KIND_DISCARDED)


class _Reconnects:
    """Chooses the node for a plan's streams, and fails if one stream stays broken for the timeout."""

    def __init__(self, scope: Scope) -> None:
        if scope.core.closed:
            raise error_for(CLOSED, None)
        self.address = scope.core.address
        self._scope = scope
        # Each broken stream has a deadline and a number of failures.
        self._broken: dict[int, tuple[float, int]] = {}

    def on_response(self, stream: int) -> None:
        self._broken.pop(stream, None)

    def on_failure(self, stream: int, failure: Failure) -> Plan[None]:
        core = self._scope.core
        if core.closed:
            return
        deadline, failures = self._broken.get(stream, (self._scope.deadline(), 0))
        # The application may have spent the time, so every node gets a chance first.
        is_overdue = time.monotonic() > deadline and failures >= len(core.settings.addresses)
        if failure.is_final or is_overdue:
            raise error_for(failure, None)
        self._broken[stream] = deadline, failures + 1
        self.address = core.address_after(self.address)
        yield Sleep(core.backoff(failures + 1))


def watch(scope: Scope, prefix: Data, cursor: Cursor | None) -> Plan[None]:
    prefix = to_bytes("prefix", prefix)
    cursor = (yield from _reads.cursor(scope, prefix)) if cursor is None else _checked(cursor)
    cursor, shards = yield from _start(scope, cursor)
    reconnects = _Reconnects(scope)
    while not scope.core.closed:
        after = {shard: to_pair(cursor.position(shard)) for shard in shards}
        request = WatchRequest(namespace=scope.name, prefix=prefix, after=after)
        yield Subscribe(reconnects.address, WATCH, {0: request})
        while not scope.core.closed:
            _, message = yield Receive()
            if isinstance(message, Failure):
                yield from reconnects.on_failure(0, message)
                break
            reconnects.on_response(0)
            if message.HasField("gap"):
                cursor = restart(cursor, message.gap.shard, position_of(message.gap.first))
                yield Emit(Gap(message.gap.shard, cursor))
            elif message.HasField("change"):
                change = message.change
                shard, position = change.shard, position_of(change.pair)
                if position > cursor.position(shard):
                    cursor = advance(cursor, shard, position)
                    objects = changes_of(change.changes, prefix)
                    part = change.across_shards, transaction_id_of(change)
                    yield Emit(Change(shard, position, objects, cursor, change.expired, False, *part))
            for shard, pair in message.progress.positions.items():
                if position_of(pair) > cursor.position(shard):
                    cursor = advance(cursor, shard, position_of(pair))
        yield from _check_namespace(scope, cursor)


def follow(scope: Scope, cursor: Cursor | None, prefix: Data, shards: Iterable[int] | None) -> Plan[None]:
    prefix = to_bytes("prefix", prefix)
    cursor, existing = yield from _start(scope, None if cursor is None else _checked(cursor))
    shards = set(existing if shards is None else shards)
    if not shards.issubset(existing):
        raise ValueError(f"the namespace has only the shards 0 to {len(existing) - 1}")
    if not 0 < len(shards) <= FOLLOWED_SHARDS_MAX:
        raise ValueError(f"a follower reads 1 to {FOLLOWED_SHARDS_MAX} shards; select them with shards=")
    reconnects = _Reconnects(scope)
    while not scope.core.closed:
        requests = {shard: _follow_request(scope, shard, cursor.position(shard), prefix) for shard in shards}
        yield Subscribe(reconnects.address, FOLLOW, requests)
        while not scope.core.closed:
            shard, message = yield Receive()
            if isinstance(message, Failure):
                event = _recover(cursor, shard, message)
                if event is None:
                    yield from reconnects.on_failure(shard, message)
                else:
                    # Another namespace's log would cause the same failures.
                    yield from _check_namespace(scope, cursor)
                    if scope.core.closed:
                        return
                    cursor = event.cursor
                    yield Emit(event)
                break
            reconnects.on_response(shard)
            for record in message.records:
                position = position_of(record.pair)
                if position > cursor.position(shard):
                    cursor = advance(cursor, shard, position)
                    objects = changes_of(record.changes, prefix)
                    if objects and record.kind not in _WITHOUT_EFFECT:
                        expired = record.kind == LogRecord.KIND_EXPIRED
                        merged = record.kind == LogRecord.KIND_MERGED
                        part = record.across_shards, transaction_id_of(record)
                        yield Emit(Change(shard, position, objects, cursor, expired, merged, *part))
            if position_of(message.through) > cursor.position(shard):
                cursor = advance(cursor, shard, position_of(message.through))
        yield from _check_namespace(scope, cursor)


def _start(scope: Scope, cursor: Cursor | None) -> Plan[tuple[Cursor, range]]:
    """Returns the cursor, or else one before the first record, and the namespace's shards."""
    namespace_id, shard_count = yield from _reads.layout(scope, scope.deadline())
    if cursor is not None and cursor._namespace_id != namespace_id:
        message = f"the cursor belongs to another namespace, or {scope.name!r} was deleted and created again"
        raise Refused(f"NAMESPACE_UNKNOWN: {message}", "NAMESPACE_UNKNOWN", {"applied": "no"})
    return cursor or Cursor(namespace_id), range(shard_count)


def _check_namespace(scope: Scope, cursor: Cursor) -> Plan[None]:
    """Fails if the name no longer means the cursor's namespace. A closed client is not a failure."""
    try:
        yield from _start(scope, cursor)
    except UnderstudyError:
        if not scope.core.closed:
            raise


def _checked(cursor: Cursor) -> Cursor:
    if not isinstance(cursor, Cursor):
        raise TypeError(f"cursor must be a Cursor, not {type(cursor).__name__}; see Cursor.parse")
    return cursor


def _follow_request(scope: Scope, shard: int, after: Position, prefix: bytes) -> FollowRequest:
    request = FollowRequest(
        namespace=scope.name, shard=shard, follow=True, key_prefix=prefix, view=FollowRequest.VIEW_CHANGES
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
