"""A small HTTP client. It uses one connection for each request, and never retries."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

# The default of `deadline_ms`, and the request timeout of the etcd API.
DEADLINE_S = 10
ETCD_DEADLINE_S = 7

Address = tuple[str, int]


class Failure(Exception):
    pass


# The ways in which a request can fail. A timeout is an OSError.
ERRORS = (Failure, OSError, EOFError)


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failure(message)


@asynccontextmanager
async def deadline(seconds: float, subject: str) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError:
        raise Failure(f"{subject} took more than {seconds} s") from None
    except ERRORS as error:
        raise Failure(f"{subject}: {error}") from None


def new_socket(narrow: bool) -> socket.socket:
    """A narrow socket has the segments of Ethernet. On loopback, the kernel otherwise buffers megabytes."""
    it = socket.socket()
    it.setblocking(False)
    it.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    it.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if narrow:
        it.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1460)
        it.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
    return it


@dataclass
class Response:
    status: int
    is_chunked: bool
    reader: asyncio.StreamReader
    socket: socket.socket

    async def read(self) -> bytes:
        """Returns the next piece of the body, which is empty at the end."""
        if not self.is_chunked:
            return await self.reader.read(1 << 20)
        size = int(await self.reader.readuntil(b"\r\n"), 16)
        return (await self.reader.readexactly(size + 2))[:-2]

    async def read_all(self) -> bytes:
        pieces = []
        while piece := await self.read():
            pieces.append(piece)
        return b"".join(pieces)


@dataclass(frozen=True)
class Client:
    server: Address
    source: str = "127.0.0.1"

    @asynccontextmanager
    async def open(self, target: str, body: bytes = b"", narrow: bool = False) -> AsyncIterator[Response]:
        """Sends a request such as `GET /path`, and reads the head of the response."""
        with new_socket(narrow) as connection:
            connection.bind((self.source, 0))
            await asyncio.get_running_loop().sock_connect(connection, self.server)
            reader, writer = await asyncio.open_connection(sock=connection, limit=4096 if narrow else 1 << 20)
            try:
                headers = "Host: localhost\r\nConnection: close\r\nContent-Type: application/json"
                writer.write(
                    f"{target} HTTP/1.1\r\n{headers}\r\nContent-Length: {len(body)}\r\n\r\n".encode()
                )
                writer.write(body)
                head = await reader.readuntil(b"\r\n\r\n")
                yield Response(int(head.split()[1]), b"chunked" in head.lower(), reader, connection)
            finally:
                writer.transport.abort()

    async def call(self, target: str, body: object = None) -> Any:
        """Returns the JSON of a response that has to succeed within the default deadline."""
        seconds = ETCD_DEADLINE_S if " /v3/" in target else DEADLINE_S
        request = b"" if body is None else json.dumps(body).encode()
        async with deadline(seconds, target), self.open(target, request) as response:
            text = await response.read_all()
            require(response.status == 200, f"status {response.status}: {text[:300]!r}")
            return json.loads(text)
