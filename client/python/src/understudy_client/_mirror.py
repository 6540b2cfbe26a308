"""The plan of a mirror, which yields the objects with a prefix and then their changes.

After every event, the application's copy of a shard equals the shard's state at the cursor's position, for
the keys that are loaded so far. A page of a scan is the shard's exact state at one position. So before the
mirror yields a page, it brings the earlier keys to that position, with the changes from the log. The servers
check the cursor's position in every read of the log, so they report a failover that cut off anything that
the copy contains.
"""

import contextlib
from typing import cast

from . import _reads
from ._clock import monotonic
from ._core import Scope, call
from ._cursor import Cursor, MirrorCursor, advance, checked, with_page, without_shard
from ._effects import SCAN, Emit, Plan, Unsubscribe
from ._errors import Unavailable, UnderstudyError
from ._events import Gap, Loaded, Page, Reset
from ._failure import STREAM_ENDED, Failure
from ._generated.objects_pb2 import ScanRequest
from ._generated.request_log_pb2 import FollowResponse
from ._generated.types_pb2 import LogRecord
from ._shard_log import ShardLog
from ._sharding import crc32c, shards_of_prefix
from ._streams import Grown, Reconnects, Watch, change_of, check_namespace, start
from ._values import Data, Position, object_of, position_of, to_bytes

_FORKED = Failure("ABORTED", "the shard's log ends before the cursor", "FORKED")
_LOG_BEHIND = Failure("UNAVAILABLE", "the shard's log ends before the position of a scan")
_NEW_EPOCH = Failure("UNAVAILABLE", "a failover may have cut off the position of a scan")


def mirror(scope: Scope, prefix: Data, cursor: Cursor | None) -> Plan[None]:
    prefix = to_bytes("prefix", prefix)
    resumed = None if cursor is None else _checked(cursor, prefix)
    while True:
        try:
            yield from _mirror_layout(scope, prefix, resumed)
            return
        except Grown as grown:
            yield Unsubscribe()
            old = cast(MirrorCursor, grown.cursor)
            # The cursor keeps the old id until the copy is empty, so it can resume between the resets.
            for shard in sorted(old._ends):
                old = without_shard(old, shard)
                yield Emit(Reset(shard, old, grown.old_count))
            resumed = MirrorCursor(grown.namespace_id, _prefix_crc=crc32c(prefix))


def _mirror_layout(scope: Scope, prefix: bytes, resumed: MirrorCursor | None) -> Plan[None]:
    started, shard_count = yield from start(scope, resumed)
    resumed = resumed or MirrorCursor(started._namespace_id, _prefix_crc=crc32c(prefix))
    state = _Mirror(scope, prefix, resumed, shard_count)
    try:
        yield from state.run()
    except UnderstudyError as error:
        if error.reason != "NAMESPACE_UNKNOWN":
            # A namespace that was created again can cause any error, such as one about a missing shard.
            brief = Scope(scope.core, scope.name, min(scope.timeout, scope.core.settings.attempt_timeout))
            with contextlib.suppress(Unavailable):
                yield from check_namespace(brief, state.cursor)
        raise


def _checked(cursor: Cursor, prefix: bytes) -> MirrorCursor:
    if not isinstance(cursor, MirrorCursor):
        checked(cursor)
        raise ValueError("the cursor belongs to a watch or a follower, so a mirror cannot resume from it")
    if cursor._prefix_crc != crc32c(prefix):
        raise ValueError("the cursor belongs to a mirror of another prefix")
    return cursor


class _Mirror:
    def __init__(self, scope: Scope, prefix: bytes, cursor: MirrorCursor, shard_count: int) -> None:
        self._scope = scope
        self._prefix = prefix
        self._cursor = cursor
        self._log = ShardLog(scope, prefix)
        self._shard_count = shard_count
        self._shards = shards_of_prefix(prefix, shard_count)
        if not all(shard in self._shards for shard in cursor._ends):
            raise ValueError("the cursor names a shard that cannot have the prefix")

    @property
    def cursor(self) -> MirrorCursor:
        return self._cursor

    def run(self) -> Plan[None]:
        while not self._scope.core.closed:
            for shard in self._shards:
                yield from self._load(shard)
            yield from self._check()
            if not self._scope.core.closed:
                yield Emit(Loaded(self._cursor))
                yield from self._watch()

    def _check(self) -> Plan[None]:
        return check_namespace(self._scope, self._cursor)

    def _watch(self) -> Plan[None]:
        """Yields changes until a shard has to be loaded again, or the client is closed."""
        watch = Watch(self._scope, self._prefix, self._cursor, self._shard_count)
        while (event := (yield from watch.next())) is not None:
            if isinstance(event, Gap):
                yield Unsubscribe()
                yield from self._reset(event.shard)
                return
            if watch.cursor is not self._cursor:
                self._cursor = watch.cursor
                yield Emit(event)

    def _load(self, shard: int) -> Plan[None]:
        scope, reconnects = self._scope, Reconnects(self._scope)
        while shard not in self._cursor._ends or shard in self._cursor._loading:
            last_key, token = self._cursor._loading.get(shard, (b"", b""))
            request = ScanRequest(namespace=scope.name, shard=shard, prefix=self._prefix, page_token=token)
            request.limit, request.shard_count = _reads.PAGE_OBJECTS, self._shard_count
            page = yield from call(scope.core, SCAN, request, scope.deadline(), None, on_refusal=self._check)
            position = position_of(page.tokens[shard])
            failure = yield from self._catch_up(shard, position, reconnects)
            if failure is None:
                reconnects.on_response(shard)
                last_key = page.objects[-1].key if page.objects else last_key
                self._cursor = with_page(self._cursor, shard, position, last_key, page.page_token)
                if page.objects:
                    yield Emit(Page(shard, tuple(map(object_of, page.objects)), self._cursor))
            elif failure.is_gap:
                yield from self._reset(shard)
            else:
                yield from reconnects.on_failure(shard, failure)

    def _catch_up(self, shard: int, target: Position, reconnects: Reconnects) -> Plan[Failure | None]:
        """Yields the changes of the shard's loaded keys up to `target`. The result is None on success."""
        reached = self._cursor.position(shard)
        if shard not in self._cursor._loading or reached == target:
            return None
        if reached > target:
            return _FORKED
        silence_max, deadline = reconnects.silence_max, self._scope.deadline()
        message = yield from self._log.open(reconnects.address, shard, reached, silence_max, follow=False)
        while not isinstance(message, Failure):
            before = self._cursor
            reached = yield from self._apply(shard, message, target, reconnects)
            if reached >= target:
                yield Unsubscribe()
                # A later epoch does not prove that the log contains `target`. Its branch may be cut off now,
                # and return with another failover.
                return None if reached.epoch == target.epoch else _NEW_EPOCH
            if self._cursor is not before:
                deadline = self._scope.deadline()
            is_overdue = monotonic() > deadline
            message = _LOG_BEHIND if is_overdue else (yield from self._log.receive(silence_max))
        yield Unsubscribe()
        return _LOG_BEHIND if message is STREAM_ENDED else message

    def _apply(
        self, shard: int, message: FollowResponse, target: Position, reconnects: Reconnects
    ) -> Plan[Position]:
        """Yields a message's changes up to `target`. Returns the position at which the reading stopped."""
        last_key, _ = self._cursor._loading[shard]
        # `through` counts as a record without changes.
        for record in (*message.records, LogRecord(pair=message.through)):
            position = position_of(record.pair)
            if self._cursor.position(shard) < position <= target:
                self._cursor = advance(self._cursor, shard, position)
                if change := change_of(record, shard, self._cursor, self._prefix, last_key):
                    reconnects.on_response(shard)
                    yield Emit(change)
            if position >= target:
                return position
        return self._cursor.position(shard)

    def _reset(self, shard: int) -> Plan[None]:
        # The log of a namespace that has grown, or was created again, would cause the same failures.
        yield from start(self._scope, self._cursor)
        self._cursor = without_shard(self._cursor, shard)
        yield Emit(Reset(shard, self._cursor, self._shard_count))
