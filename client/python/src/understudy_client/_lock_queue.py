"""The queue of a lock. Each waiter is a component of the lock's object, and the smallest name is next."""

import enum
import math

from . import _reads
from ._clock import monotonic
from ._core import Scope
from ._effects import Plan, Sleep, Unsubscribe
from ._failure import Failure
from ._generated.types_pb2 import LogRecord
from ._shard_log import ShardLog
from ._sharding import shard_of
from ._streams import WITHOUT_EFFECT, Reconnects
from ._values import Position, position_of

COMPONENTS_MAX = 1024
# A waiter reads again after this time even without a change, because its node may be frozen behind a proxy.
WAIT_SECONDS_MAX = 30
# If the whole object disappears, its waiters try this far apart, so that they mostly keep their order.
STAGGER_SECONDS = 0.025
STAGGER_STEPS_MAX = 20


class Step(enum.Enum):
    TRY = enum.auto()
    JOIN = enum.auto()
    TAKE = enum.auto()


class Waiter:
    """Observes the lock's object. `ticket` is the position of the first failed acquisition."""

    def __init__(self, scope: Scope, key: bytes, ticket: Position) -> None:
        self.ticket = ticket
        self.name = b"waiter/%016x%016x" % ticket
        self.may_join = True
        # The last time at which the lock was known to be taken.
        self.blocked_at = -math.inf
        self._scope = scope
        self._key = key
        self._log = ShardLog(scope, key)
        self._reconnects = Reconnects(scope)
        self._names: set[bytes] = set()
        self._ahead = 0
        self._steps_without_wait = 0

    def next_step(self, deadline: float, calls_deadline: float) -> Plan[Step | None]:
        """Waits until a write is due. The result is None if the caller has to ask again."""
        scope = self._scope
        response = yield from _reads.read(scope, [self._key], min(calls_deadline, scope.deadline()))
        self._names = {component.name for component in response.objects[0].object.components}
        if (step := self._step()) is None:
            self._steps_without_wait = 0
            step = yield from self._follow(position_of(response.token), deadline, calls_deadline)
        # Writes that keep failing although the reads allow them must not cause a busy loop.
        self._steps_without_wait += 1
        delay = max(self._ahead if step is Step.TRY else 0, self._steps_without_wait - 3)
        if step is not None and delay > 0:
            self._ahead = 0
            yield Sleep(min(min(delay, STAGGER_STEPS_MAX) * STAGGER_SECONDS, deadline - monotonic()))
        return step

    def _step(self) -> Step | None:
        names = self._names
        if not names:
            return Step.TRY
        self.blocked_at = monotonic()
        self._ahead = sum(b"" < name < self.name for name in names)
        if self.name not in names:
            return Step.JOIN if self.may_join and len(names) < COMPONENTS_MAX else None
        # An object with other components is no lock, and must not get a time to live.
        return Step.TAKE if min(names) == self.name and max(names).startswith(b"waiter/") else None

    def _follow(self, after: Position, deadline: float, calls_deadline: float) -> Plan[Step | None]:
        scope, reconnects, step = self._scope, self._reconnects, None
        _, shard_count = yield from _reads.layout(scope, min(calls_deadline, scope.deadline()))
        shard = shard_of(self._key, shard_count)
        deadline = min(deadline, monotonic() + WAIT_SECONDS_MAX)
        # Only the first message is certain to come.
        silence_max = max(min(deadline - monotonic(), reconnects.silence_max), 0)
        message = yield from self._log.open(reconnects.address, shard, after, silence_max, follow=True)
        while not isinstance(message, Failure):
            reconnects.on_response(shard)
            for record in message.records:
                self._apply(record)
            if (step := self._step()) is not None or monotonic() >= deadline:
                break
            message = yield from self._log.receive(max(deadline - monotonic(), 0))
            self.blocked_at = monotonic()
        yield Unsubscribe()
        if isinstance(message, Failure) and not message.is_gap and monotonic() < deadline:
            yield from reconnects.on_failure(shard, message)
        return step

    def _apply(self, record: LogRecord) -> None:
        for change in () if record.kind in WITHOUT_EFFECT else record.changes:
            for each in change.components if change.key == self._key else ():
                if each.HasField("new") or each.HasField("added"):
                    self._names.add(each.name)
                else:
                    self._names.discard(each.name)
