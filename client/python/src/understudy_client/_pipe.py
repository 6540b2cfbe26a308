"""A *pipe* is one `ExecuteStream`, which carries the concurrent reads and writes of a connection in batches.

Batching needs no timer: whenever the stream can take a message, it gets all waiting requests. Nothing is
sent before the server has accepted the stream, so a refusal leaves no outcome unknown. A pipe that has ended
is not repaired, and the next request opens a new one.
"""

from collections.abc import Iterable
from typing import Any, Generic, TypeVar

import grpc

from ._channels import TIMED_OUT, Connection, failure_of, header, is_mismatch
from ._clock import monotonic
from ._core import Core, server_deadline_ms
from ._effects import CLUSTER_HEADER, EXECUTE, Send
from ._failure import STREAM_ENDED, Failure
from ._generated.objects_pb2 import StreamRequest, StreamResponse

W = TypeVar("W")

BATCH_ITEMS_MAX = 1024
BATCH_BYTES_MAX = 1024 * 1024
IDLE_SECONDS = 2
# Some proxies hold back a stream's headers. If they take longer than this, the requests use unary calls.
ACCEPT_SECONDS_MAX = 0.5
# After that, and after a refusal, the connection opens no pipe for this time.
PAUSE_SECONDS = 10

# The result for a request that the driver has to repeat as a unary call.
USE_UNARY = Failure("UNAVAILABLE", "the stream cannot carry the request")
_NOT_SENT = {"applied": "no"}
_CODES = {code.value[0]: code.name for code in grpc.StatusCode}


class Pipe(Generic[W]):
    """The state that both drivers share. Each request has a waiter of the type `W`."""

    def __init__(self, core: Core, connection: Connection) -> None:
        self.is_open = True
        self._core = core
        self._connection = connection
        self._is_accepted = False
        self._opened_at = monotonic()
        self._last_tag = 0
        self._unsent: dict[int, tuple[Send, float, W]] = {}
        self._sent: dict[int, W] = {}

    def _deliver(self, waiter: W, result: object) -> None:
        raise NotImplementedError

    def _accept(self, headers: Iterable[Any] | None) -> bool:
        """A refusal has only trailers. Without a cluster id in the request, any cluster would accept it."""
        core, cluster_id = self._core, header(headers, CLUSTER_HEADER)
        core.cluster_id = core.cluster_id or cluster_id
        self._is_accepted = bool(tuple(headers or ())) and cluster_id in (None, core.cluster_id)
        return self._is_accepted

    def _withdraw(self, tag: int) -> Failure:
        """Forgets a request without a response, and returns its failure."""
        self._sent.pop(tag, None)
        if self._unsent.pop(tag, None) is None:
            return TIMED_OUT
        return Failure(TIMED_OUT.code, "the request could not be sent in time", "", _NOT_SENT)

    def _take_batch(self) -> StreamRequest | None:
        now, size, unsent = monotonic(), 0, self._unsent
        batch = StreamRequest(sent_us=int((now - self._opened_at) * 1e6) + 1)
        add = batch.items.add
        # A request that is past its deadline stays, until its caller withdraws it.
        for tag in [tag for tag, entry in unsent.items() if entry[1] > now][:BATCH_ITEMS_MAX]:
            send, deadline, self._sent[tag] = unsent.pop(tag)
            request: Any = add(tag=tag).execute if send.method is EXECUTE else add(tag=tag).read
            request.CopyFrom(send.request)
            request.deadline_ms = server_deadline_ms(deadline - now)
            if (size := size + send.batch_bytes) >= BATCH_BYTES_MAX:
                break
        return batch if size else None

    def _on_message(self, message: StreamResponse) -> None:
        for answer in message.answers:
            if (waiter := self._sent.pop(answer.tag, None)) is not None:
                kind = answer.WhichOneof("kind")
                is_response = kind == "read" or kind == "executed"
                self._deliver(waiter, getattr(answer, str(kind)) if is_response else _failure_of(answer))

    def _end(self, error: Any = None) -> None:
        """Fails all requests. `error` is the stream's `grpc.RpcError`, if it has one."""
        if not self.is_open:
            return
        self.is_open = False
        failure = STREAM_ENDED if error is None else failure_of(error)
        is_broken = error is not None and failure.code == "UNAVAILABLE" and not failure.reason
        unsent = Failure(failure.code, failure.message, "", _NOT_SENT)
        if not is_broken or is_mismatch(error):
            # A unary call gets the server's refusal in the form that the rules for retries know.
            unsent = USE_UNARY
            if not self._is_accepted:
                self._connection.unary_until = monotonic() + PAUSE_SECONDS
        # The stream's status says nothing about the requests in flight.
        lost = Failure("UNAVAILABLE", f"the stream broke with {failure}")
        for _, _, waiter in self._unsent.values():
            self._deliver(waiter, unsent)
        for waiter in self._sent.values():
            self._deliver(waiter, lost)
        self._unsent, self._sent = {}, {}


def _failure_of(answer: Any) -> Failure:
    failure = answer.failure
    # A unary call allows a larger response. The refusal may be about the request, and then comes again.
    if failure.reason == "TOO_LARGE" and failure.metadata.get("applied") == "no":
        return USE_UNARY
    return Failure(
        _CODES.get(failure.code, "UNKNOWN"), failure.message, failure.reason, dict(failure.metadata)
    )
