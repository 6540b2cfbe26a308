"""A gRPC proxy in front of one server. Writes follow the script, and other calls pass through.

The proxy replaces the servers' addresses in routes and redirects by those of their proxies. A client that
routes by itself therefore never bypasses the script.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, MutableMapping
from typing import Any, NoReturn

import grpc
from understudy_client._generated import error_details_pb2, naming_pb2, objects_pb2

from .script import Attempt, Dropped, Failure, Injected, Script
from .store import CHANNEL_OPTIONS, FOLLOW, OBJECTS

DETAILS = "grpc-status-details-bin"
ROUTES = ("/understudy.v1.Naming/Route", "/understudy.v1.Naming/WatchRoutes")
WATCH = f"{OBJECTS}Watch"
SERVER_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.so_reuseport", 0),
    # The Rust client sends more pings than gRPC's servers accept by default.
    ("grpc.http2.max_ping_strikes", 0),
]
RECORD_BYTES_MAX = 16 * 1024 * 1024
# Only a message with a single large record exceeds this size.
LARGE_BYTES_MIN = 6 * 1024 * 1024
INJECTED = "injected by the proxy"
DROPPED = "dropped by the proxy"

Context = Any
Headers = tuple[tuple[str, Any], ...]


class GrpcProxy(grpc.GenericRpcHandler):
    def __init__(self, upstream: str, script: Script, addresses: Mapping[str, str]) -> None:
        """`addresses` has the address of each server's proxy, by the server's address."""
        self._script = script
        self._addresses = addresses
        self._failure: Failure | None = None
        self._relayed: set[Any] = set()
        self.refusals = 0
        self.is_silent = False
        """If true, watches stay open but get no messages."""
        self._channel: Any = grpc.aio.insecure_channel(upstream, CHANNEL_OPTIONS)
        self._send: Any = self._channel.unary_unary(f"{OBJECTS}Execute")
        self._server = grpc.aio.server(handlers=[self], options=SERVER_OPTIONS)
        self.address = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    async def start(self) -> None:
        await self._server.start()

    async def close(self) -> None:
        await self._server.stop(None)
        await self._channel.close(None)

    def break_node(self, failure: Failure) -> None:
        """Acts like a partitioned node from now on: it keeps its connections, but serves only routes."""
        self._failure = failure
        for call in list(self._relayed):
            call.cancel()

    def _admit(self) -> None:
        """Counts a request for objects or logs, and refuses it if the node is broken."""
        self._script.requests += 1
        if self._failure is not None:
            self.refusals += 1
            raise Injected(self._failure)

    def service(self, details: Any) -> Any:
        if details.method == f"{OBJECTS}Execute":
            return grpc.unary_unary_rpc_method_handler(self._execute)
        if details.method == f"{OBJECTS}ExecuteStream":
            return grpc.stream_stream_rpc_method_handler(self._execute_stream)

        async def relay(request: bytes, context: Context) -> None:
            await self._relay(details.method, request, context)

        # On the wire, a unary response is a stream of one message.
        return grpc.unary_stream_rpc_method_handler(relay)

    async def _relay(self, method: str, request: bytes, context: Context) -> None:
        try:
            if method == FOLLOW or method.startswith(OBJECTS):
                await self._relay_data(method, request, context)
            else:
                await self._copy(method, self._start(method, request, context), context)
        except (grpc.aio.AioRpcError, Dropped, Injected) as error:
            await self._abort(context, error)

    async def _relay_data(self, method: str, request: bytes, context: Context) -> None:
        if method == WATCH:
            await asyncio.sleep(self._script.watch_delay_seconds)
        if method == f"{OBJECTS}Scan" and self._script.page_objects:
            scan = objects_pb2.ScanRequest.FromString(request)
            scan.limit = min(scan.limit or self._script.page_objects, self._script.page_objects)
            request = scan.SerializeToString()
        if method == f"{OBJECTS}Read":
            await self._script.on_read(objects_pb2.ReadRequest.FromString(request).keys)
        self._admit()
        call = self._start(method, request, context)
        self._relayed.add(call)
        try:
            await self._copy(method, call, context)
        except asyncio.CancelledError:
            # `break_node` cancels only the call, but the end of the client's request cancels this task.
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
        finally:
            self._relayed.discard(call)
        if self._failure is not None:
            self._admit()

    def _start(self, method: str, request: bytes, context: Context) -> Any:
        return self._channel.unary_stream(method)(request, metadata=_ours(context.invocation_metadata()))

    async def _copy(self, method: str, call: Any, context: Context) -> None:
        try:
            await _relay_headers(call, context)
            async for message in call:
                if method in self._script.loses_response_of:
                    self._script.loses_response_of.remove(method)
                    raise Dropped
                if not (self.is_silent and method == WATCH):
                    await context.write(self._translate(method, message))
        finally:
            call.cancel()

    async def _execute(self, data: bytes, context: Context) -> bytes:
        request = objects_pb2.ExecuteRequest.FromString(data)
        attempt, headers = _attempt_of(request), _ours(context.invocation_metadata())

        async def send() -> tuple[Any, bytes | grpc.aio.AioRpcError]:
            call = self._send(self._shift_clock(request).SerializeToString(), metadata=headers)
            try:
                return call, await call
            except grpc.aio.AioRpcError as error:
                attempt.is_refused = True
                return call, error

        try:
            self._admit()
            call, result = await self._script.handle(attempt, send)
        except (Dropped, Injected) as error:
            await self._abort(context, error)
        if isinstance(result, grpc.aio.AioRpcError):
            await self._abort(context, result)
        await _relay_headers(call, context)
        response = objects_pb2.ExecuteResponse.FromString(result)
        response.primary_address = self._addresses.get(response.primary_address, "")
        return response.SerializeToString()

    async def _execute_stream(self, requests: AsyncIterator[bytes], context: Context) -> None:
        """Relays a stream item by item. A dropped request or response ends the whole stream."""
        headers = _ours(context.invocation_metadata())
        call = self._channel.stream_stream(f"{OBJECTS}ExecuteStream")(metadata=headers)
        items: asyncio.Queue[objects_pb2.StreamItem] = asyncio.Queue()
        answers: asyncio.Queue[objects_pb2.StreamAnswer] = asyncio.Queue()
        waiting: dict[int, asyncio.Future[objects_pb2.StreamAnswer]] = {}
        relaying_headers = asyncio.create_task(_relay_headers(call, context))

        async def handle(item: objects_pb2.StreamItem) -> None:
            attempt = _attempt_of(item.execute, is_on_stream=True) if item.HasField("execute") else None
            await self._script.on_read(item.read.keys)

            async def send() -> objects_pb2.StreamAnswer:
                if attempt is not None:
                    self._shift_clock(item.execute)
                items.put_nowait(item)
                answer = await waiting.setdefault(item.tag, asyncio.Future())
                if attempt is not None:
                    attempt.is_refused = answer.HasField("failure")
                return answer

            try:
                self._admit()
                answer = await (send() if attempt is None else self._script.handle(attempt, send))
                self._translate_metadata(answer.failure.metadata)
            except Injected as error:
                answer = objects_pb2.StreamAnswer(tag=item.tag, failure=_stream_failure(error.failure))
            answers.put_nowait(answer)

        async def send_items() -> None:
            while True:
                await call.write(objects_pb2.StreamRequest(items=await _batch(items)).SerializeToString())

        async def receive_answers() -> None:
            async for data in call:
                for answer in objects_pb2.StreamResponse.FromString(data).answers:
                    if not (future := waiting.pop(answer.tag)).done():
                        future.set_result(answer)
            raise Dropped

        async def send_answers() -> None:
            await asyncio.shield(relaying_headers)
            while True:
                await context.write(
                    objects_pb2.StreamResponse(answers=await _batch(answers)).SerializeToString()
                )

        try:
            async with asyncio.TaskGroup() as tasks:
                for pump in (send_items, receive_answers, send_answers):
                    tasks.create_task(pump())
                async for data in requests:
                    for item in objects_pb2.StreamRequest.FromString(data).items:
                        tasks.create_task(handle(item))
        except ExceptionGroup as errors:
            # An abort while the headers are being sent would send them again. gRPC refuses that, and the
            # client's stream then never ends.
            call.cancel()
            await asyncio.wait([relaying_headers])
            await self._abort(context, errors.exceptions[0])
        finally:
            call.cancel()

    async def _abort(self, context: Context, error: Exception) -> NoReturn:
        if isinstance(error, Injected):
            trailers = ((DETAILS, _status_details(error.failure)),)
            await context.abort(grpc.StatusCode[error.failure.code], INJECTED, trailers)
        elif isinstance(error, grpc.aio.AioRpcError):
            await context.abort(error.code(), error.details(), self._translate_trailers(error))
        else:
            await context.abort(grpc.StatusCode.UNAVAILABLE, DROPPED)
        raise AssertionError("abort always raises an exception")

    def _shift_clock(self, request: objects_pb2.ExecuteRequest) -> objects_pb2.ExecuteRequest:
        """Changes the time in a UUIDv7, as if the client's clock were wrong."""
        client_id = request.request_id.client_id
        if self._script.clock_ahead_ms and len(client_id) == 16 and client_id[6] >> 4 == 7:
            time_ms = int.from_bytes(client_id[:6]) + self._script.clock_ahead_ms
            request.request_id.client_id = time_ms.to_bytes(6) + client_id[6:]
        return request

    def _translate_metadata(self, metadata: MutableMapping[str, str]) -> None:
        if "address" in metadata:
            metadata["address"] = self._addresses[metadata["address"]]
        if "table_time_ms" in metadata:
            metadata["table_time_ms"] = str(int(metadata["table_time_ms"]) - self._script.clock_ahead_ms)

    def _translate_trailers(self, error: grpc.aio.AioRpcError) -> Headers:
        trailers: dict[str, Any] = dict(_ours(error.trailing_metadata()))
        if DETAILS in trailers:
            status = error_details_pb2.Status.FromString(trailers[DETAILS])
            info = error_details_pb2.ErrorInfo.FromString(status.details[0].value)
            self._translate_metadata(info.metadata)
            status.details[0].value = info.SerializeToString()
            trailers[DETAILS] = status.SerializeToString()
        return tuple(trailers.items())

    def _translate(self, method: str, data: bytes) -> bytes:
        if method == FOLLOW and len(data) > LARGE_BYTES_MIN and self._script.pads_large_records:
            return data + _unknown_field(RECORD_BYTES_MAX - len(data))
        if method not in ROUTES:
            return data
        route = naming_pb2.RouteResponse.FromString(data)
        route.managers[:] = [self._addresses[address] for address in route.managers]
        for node in route.nodes:
            node.address = self._addresses[node.address]
        return route.SerializeToString()


def _attempt_of(request: objects_pb2.ExecuteRequest, is_on_stream: bool = False) -> Attempt:
    content = objects_pb2.ExecuteRequest(
        namespace=request.namespace, ops=request.ops, preconditions=request.preconditions
    )
    return Attempt(
        key=getattr(request.ops[0], str(request.ops[0].WhichOneof("kind"))).key,
        client_id=request.idempotency_key or request.request_id.client_id,
        sequence=request.request_id.sequence,
        content=content.SerializeToString(),
        answered_upto=request.answered_upto,
        may_be_forwarded=not request.refuse_forwarding,
        site=request.site,
        is_on_stream=is_on_stream,
    )


def _ours(headers: Iterable[Any] | None) -> Headers:
    """Returns the headers that gRPC does not set by itself."""
    return tuple((key, value) for key, value in headers or () if key.startswith(("understudy-", DETAILS)))


async def _relay_headers(call: Any, context: Context) -> None:
    if headers := _ours(await call.initial_metadata()):
        await context.send_initial_metadata(headers)


async def _batch(queue: asyncio.Queue[Any]) -> list[Any]:
    """Waits for an element, and returns as many as one message may have."""
    first = await queue.get()
    return [first, *(queue.get_nowait() for _ in range(min(queue.qsize(), 1023)))]


def _unknown_field(size: int) -> bytes:
    """Returns the protobuf field 2047, which no message has, with a value of this size."""
    length = bytes(size >> shift & 0x7F | 0x80 for shift in (0, 7, 14)) + bytes([size >> 21])
    return b"\xfa\x7f" + length + bytes(size)


def _stream_failure(failure: Failure) -> objects_pb2.StreamFailure:
    code = grpc.StatusCode[failure.code].value[0]
    return objects_pb2.StreamFailure(
        code=code, reason=failure.reason, message=INJECTED, metadata=failure.metadata
    )


def _status_details(failure: Failure) -> bytes:
    info = error_details_pb2.ErrorInfo(reason=failure.reason, domain="understudy", metadata=failure.metadata)
    status = error_details_pb2.Status()
    status.details.add(type_url="type.googleapis.com/google.rpc.ErrorInfo", value=info.SerializeToString())
    return status.SerializeToString()
