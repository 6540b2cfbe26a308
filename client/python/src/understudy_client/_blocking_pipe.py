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


class BlockingPipe(Pipe["queue.SimpleQueue[Any]"]):
    def __init__(self, core: Core, connection: Connection) -> None:
        super().__init__(core, connection)
        self._lock = threading.Lock()
        # The writer waits for this signal: first for the server's headers, and then for requests.
        self._wake_up: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_writer_waiting = False
        self._call: Any = None
        self._threads = [threading.Thread(target=self._read, name="understudy", daemon=True)]
        _background.pipes.get().add(self)
        try:
            self._threads[0].start()
        except RuntimeError:
            # Python is exiting, or cannot create more threads.
            self.close()

    def send(self, send: Send, deadline: float) -> Any:
        """Returns the response or a `Failure`."""
        mailbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
        tag, result = 0, None
        try:
            with self._lock:
                if not self.is_open:
                    return USE_UNARY
                tag = self._last_tag = self._last_tag + 1
                self._unsent[tag] = send, deadline, mailbox
                if self._is_writer_waiting:
                    self._wake_up.put(None)
                    self._is_writer_waiting = False
            result = mailbox.get(timeout=send.timeout)
        except queue.Empty:
            pass
        finally:
            if result is None:
                with self._lock:
                    result = self._withdraw(tag) if mailbox.empty() else mailbox.get()
        return result

    def close(self) -> None:
        self._cancel()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(1)
        _background.pipes.get().discard(self)

    def _cancel(self, error: Any = None) -> None:
        with self._lock:
            self._end(error)
        self._wake_up.put(None)
        if (call := self._call) is not None:
            call.cancel()

    def _deliver(self, waiter: "queue.SimpleQueue[Any]", result: object) -> None:
        waiter.put(result)

    def _read(self) -> None:
        try:
            start = stub(self._connection.channel.stream_stream, EXECUTE_STREAM)
            call = self._call = start(self._batches(), metadata=self._core.headers())
            if self.is_open and self._accept(call.initial_metadata()):
                self._wake_up.put(None)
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
        is_in_use = self._wait(ACCEPT_SECONDS_MAX) and self._is_accepted
        while is_in_use and self.is_open:
            with self._lock:
                batch = self._take_batch()
                self._is_writer_waiting = batch is None
            if batch is not None:
                yield batch
            elif not self._wait(IDLE_SECONDS):
                with self._lock:
                    if not self._sent and not self._unsent:
                        self._end()
        self._cancel()

    def _wait(self, seconds: float) -> bool:
        with contextlib.suppress(queue.Empty):
            self._wake_up.get(timeout=seconds)
            return True
        return False
