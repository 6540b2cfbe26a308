"""A slow link in front of a node's port. It is a TCP relay, so that the test needs no privileges."""

import asyncio
import time
from contextlib import suppress

from client import Address, new_socket

# 8 Mbit/s in each direction, for all connections together.
BYTES_PER_S = 1_000_000
LATENCY_S = 0.01
PACKET_BYTES = 1460
BURST_BYTES = 8192


class Link:
    def __init__(self, target: Address) -> None:
        self.is_slow = False
        self.delayed_bytes = 0
        self._target = target
        # For each direction, the time at which the link will have sent all queued bytes.
        self._idle_at = [0.0, 0.0]

    async def listen(self, address: Address) -> asyncio.Server:
        listener = new_socket(narrow=True)
        listener.bind(address)
        return await asyncio.start_server(self._relay, sock=listener, limit=BURST_BYTES, backlog=1024)

    async def _relay(self, near_reader: asyncio.StreamReader, near: asyncio.StreamWriter) -> None:
        # The end of the column cancels this task, which asyncio would log as an error.
        with suppress(OSError, asyncio.CancelledError), new_socket(narrow=True) as connection:
            await asyncio.get_running_loop().sock_connect(connection, self._target)
            far_reader, far = await asyncio.open_connection(sock=connection, limit=BURST_BYTES)
            try:
                await asyncio.gather(self._carry(near_reader, far, 0), self._carry(far_reader, near, 1))
            finally:
                far.transport.abort()
        near.transport.abort()

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: int
    ) -> None:
        while data := await reader.read(BURST_BYTES):
            if self.is_slow:
                now = time.monotonic()
                self._idle_at[direction] = max(self._idle_at[direction], now) + len(data) / BYTES_PER_S
                self.delayed_bytes += len(data)
                # As with fair queueing, a single packet does not wait for the bursts of other connections.
                wait = self._idle_at[direction] - now if len(data) > PACKET_BYTES else 0
                await asyncio.sleep(max(wait, LATENCY_S))
            writer.write(data)
            await writer.drain()
        writer.write_eof()
