"""The pipe of the blocking API. A thread reads the responses, and a thread of grpcio takes the requests."""

import contextlib
import queue
import threading
from collections.abc import Iterator
from typing import Any

import grpc

from . import _background
from ._channels import Connection, stub
from ._core import Core
from ._effects import EXECUTE_STREAM, Send
from ._generated.objects_pb2 import StreamRequest
from ._pipe import ACCEPT_SECONDS_MAX, IDLE_SECONDS, USE_UNARY, Pipe

POLLER_WAIT_SECONDS = 0.1


class Wave:
    """Callers that are woken together send their next requests together, so the writers wait for them."""

    def __init__(self) -> None:
        # The mailboxes whose callers have a response, and have not run yet.
        self.woken: set[object] = set()
        # The signals of the writers that have requests.
        self.held: set[queue.SimpleQueue[None]] = set()

    def release_if_over(self) -> None:
        while self.held and not self.woken:
            with contextlib.suppress(KeyError):
                self.held.pop().put(None)


class BlockingPipe(Pipe["queue.SimpleQueue[Any]"]):
    def __init__(self, core: Core, connection: Connection, wave: Wave) -> None:
        super().__init__(core, connection)
        self._wave = wave
        self._lock = threading.Lock()
        self._has_headers = threading.Event()
        self._wake_up: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._call: Any = None
        self._threads = [threading.Thread(target=self._read, name="understudy", daemon=True)]
        # grpcio's thread for the call's events. It ends with the call, unless other calls share it.
        self._pollers: list[threading.Thread] = []
        _background.pipes.get().add(self)
        try:
            self._threads[0].start()
        except RuntimeError:
            # Python is exiting, or cannot create more threads.
            self.close()

    def send(self, send: Send, deadline: float) -> Any:
        """Returns the response or a `Failure`."""
        mailbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        wave, tag, result = self._wave, 0, None
        try:
            with self._lock:
                if not self.is_open:
                    return USE_UNARY
                tag = self._last_tag = self._last_tag + 1
                self._unsent[tag] = send, deadline, mailbox
            wave.held.add(self._wake_up)
            wave.release_if_over()
            result = mailbox.get(timeout=send.timeout)
        except queue.Empty:
            pass
        finally:
            if result is None:
                with self._lock:
                    result = self._withdraw(tag) if mailbox.empty() else mailbox.get()
            wave.woken.discard(mailbox)
            wave.release_if_over()
        return result

    def close(self) -> None:
        self._cancel()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(1)
        for thread in self._pollers:
            if thread.is_alive():
                thread.join(POLLER_WAIT_SECONDS)
        _background.pipes.get().discard(self)

    def _cancel(self, error: Any = None) -> None:
        with self._lock:
            self._end(error)
        self._has_headers.set()
        self._wake_up.put(None)
        if (call := self._call) is not None:
            call.cancel()

    def _deliver(self, waiter: "queue.SimpleQueue[Any]", result: object) -> None:
        self._wave.woken.add(waiter)
        waiter.put(result)

    def _read(self) -> None:
        try:
            start = stub(self._connection.channel.stream_stream, EXECUTE_STREAM)
            earlier = set(threading.enumerate())
            call = self._call = start(self._batches(), metadata=self._core.headers())
            self._pollers = [it for it in {*threading.enumerate()} - earlier if it.name.endswith("(_run)")]
            if self.is_open and self._accept(call.initial_metadata()):
                self._has_headers.set()
            for message in call if self.is_open else ():
                with self._lock:
                    self._on_message(message)
        except grpc.RpcError as error:
            self._cancel(error)
            # The error is the call itself, so its traceback would keep the channel in a reference cycle.
            error.__traceback__ = None
        finally:
            self._cancel()
            self._call = None
            _background.pipes.get().discard(self)

    def _batches(self) -> Iterator[StreamRequest]:
        self._threads.append(threading.current_thread())
        self._has_headers.wait(ACCEPT_SECONDS_MAX)
        while self._is_accepted and self.is_open:
            is_idle = not self._wait_for_requests()
            with self._lock:
                batch = self._take_batch()
                if is_idle and not self._sent and not self._unsent:
                    self._end()
                elif batch is not None and self._unsent:
                    self._wake_up.put(None)
            if batch is not None:
                yield batch
        self._cancel()

    def _wait_for_requests(self) -> bool:
        try:
            self._wake_up.get(timeout=IDLE_SECONDS)
        except queue.Empty:
            # An interrupted caller may have left its mailbox behind.
            self._wave.woken.clear()
            return False
        while not self._wake_up.empty():
            self._wake_up.get()
        return True
