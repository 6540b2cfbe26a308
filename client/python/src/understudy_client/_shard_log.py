"""Reads the changes of a prefix in one shard, for locks and mirrors."""

from ._core import Scope
from ._effects import FOLLOW, WATCH, Plan, Receive, Subscribe
from ._failure import Failure
from ._generated.objects_pb2 import WatchRequest, WatchResponse
from ._generated.request_log_pb2 import FollowResponse
from ._generated.types_pb2 import LogRecord
from ._streams import follow_request
from ._values import Position, to_pair

_GAP = Failure("ABORTED", "the shard's log was trimmed or cut off", "FORKED")


class ShardLog:
    """`Follow` needs the right to the whole log. After one refusal, this class uses `Watch` instead."""

    def __init__(self, scope: Scope, prefix: bytes) -> None:
        self._scope = scope
        self._prefix = prefix
        self._may_follow = True
        self._shard = 0

    def open(
        self, address: str, shard: int, after: Position, timeout: float, *, follow: bool
    ) -> Plan[FollowResponse | Failure]:
        """Returns the first message. Without `follow`, the stream may end at the end of the log."""
        self._shard = shard
        if self._may_follow:
            request = follow_request(self._scope, shard, after, self._prefix, follow=follow)
            yield Subscribe(address, FOLLOW, {shard: request})
            message = yield from self.receive(timeout)
            if not isinstance(message, Failure) or message.reason != "PERMISSION_DENIED":
                return message
            self._may_follow = False
        watch = WatchRequest(namespace=self._scope.name, prefix=self._prefix, after={shard: to_pair(after)})
        yield Subscribe(address, WATCH, {shard: watch})
        return (yield from self.receive(timeout))

    def receive(self, timeout: float) -> Plan[FollowResponse | Failure]:
        message: FollowResponse | WatchResponse | Failure
        _, message = yield Receive(timeout)
        return _as_followed(message, self._shard) if isinstance(message, WatchResponse) else message


def _as_followed(message: WatchResponse, shard: int) -> FollowResponse | Failure:
    if message.HasField("gap") and message.gap.shard == shard:
        return _GAP
    change = message.change
    if not message.HasField("change") or change.shard != shard:
        return FollowResponse(through=message.progress.positions.get(shard))
    record = LogRecord(
        pair=change.pair,
        kind=LogRecord.KIND_EXPIRED if change.expired else LogRecord.KIND_REQUEST,
        request_id=change.request_id,
        changes=change.changes,
        across_shards=change.across_shards,
        parts=change.parts or None,
    )
    return FollowResponse(records=[record])
