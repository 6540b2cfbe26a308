"""Sends payments, transfers or gets over HTTP/1.1, as an application without a client library does.

The load runs in this process, between the steps, while all servers are paused. It checks every response.
"""

import json
import random
import socket
import uuid
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from cluster import Location, Node
from errors import CountError
from processes import TIMEOUT_SECONDS

BALANCE = 1_000_000

_PRICE = 5
_START_STEPS = 6
"""A request takes one, two or three steps. Clients that start in six different steps therefore give every
step the same number of requests, and a count does not depend on where its window begins. Transfers take
longer, and drift apart because some wait for locks."""
_RESPONSE_BYTES_MAX = 65_536


@dataclass(frozen=True)
class HttpCalls:
    pays: bool
    """A payment debits an account that has enough, under a new idempotency key. Other calls get it."""
    forwarded: bool
    """Whether every request goes to a node that is not the account's primary, or none does."""
    transfers: bool = False
    """Whether a payment also credits an account in another shard. `forwarded` refers to its coordinator."""


class HttpLoad:
    """Clients with one connection and one request in flight each, spread evenly over the nodes."""

    def __init__(
        self,
        calls: HttpCalls,
        namespace: str,
        accounts: Mapping[str, Location],
        nodes: Sequence[Node],
        clients: int,
        cleanup: ExitStack,
    ) -> None:
        self._calls = calls
        self._namespace = namespace
        self._locations = accounts
        self._accounts = list(accounts)
        self._rng = random.Random(1)
        self._steps = 0
        self._clients: list[_Client] = []
        for number in range(clients):
            node = nodes[number % len(nodes)]
            own = [key for key, at in accounts.items() if (at.primary != node.id) == calls.forwarded]
            connection = cleanup.enter_context(socket.create_connection(node.address, TIMEOUT_SECONDS))
            connection.setblocking(False)
            self._clients.append(_Client(connection, own, number // len(nodes) % _START_STEPS))

    def take_turn(self) -> None:
        """Sends the next request of each client that has its response."""
        for client in self._clients:
            if client.account and (response := client.receive()) is not None:
                self._check(response, client.account)
                client.account = ""
            if not client.account and self._steps >= client.first_step:
                accounts = self._draw(client.accounts)
                client.account = min(accounts)
                client.connection.sendall(self._request(*accounts))
        self._steps += 1

    def _draw(self, own: Sequence[str]) -> list[str]:
        """Returns the accounts of a request. The smallest key decides the route, and is in `own`."""
        if not self._calls.transfers:
            return [self._rng.choice(own)]
        while True:
            first, second = self._rng.choice(own), self._rng.choice(self._accounts)
            if first < second and self._locations[first].shard != self._locations[second].shard:
                return self._rng.sample([first, second], 2)

    def _request(self, account: str, payee: str | None = None) -> bytes:
        if not self._calls.pays:
            return f"GET /v1/{self._namespace}/objects/{account} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
        ops = [{"op": "add", "key": account, "delta": -_PRICE}]
        if payee:
            ops.append({"op": "add", "key": payee, "delta": _PRICE})
        payment = {"conditions": [{"if": "at_least", "key": account, "bound": _PRICE}], "ops": ops}
        body = json.dumps(payment, separators=(",", ":"))
        head = (
            f"POST /v1/{self._namespace}/transactions HTTP/1.1",
            "Host: localhost",
            f"Idempotency-Key: {uuid.UUID(bytes=self._rng.randbytes(16), version=4)}",
            "Content-Type: application/json",
            f"Content-Length: {len(body)}",
        )
        return "\r\n".join((*head, "", body)).encode()

    def _check(self, response: Any, account: str) -> None:
        """Also checks which node ran the request, because a moved primary would mix the two routes."""
        primary = self._locations[account].primary
        if self._calls.pays:
            wanted = {"outcome": "applied", "duplicate": False, "primary": primary}
            found = response
        else:
            wanted = {"key": account, "value": {"counter": BALANCE}, "node_id": primary}
            found = response | response.get("read", {})
        if any(found.get(field) != value for field, value in wanted.items()):
            raise CountError(f"expected a response with {json.dumps(wanted)}, but got {json.dumps(response)}")


@dataclass
class _Client:
    connection: socket.socket
    accounts: list[str]
    first_step: int
    account: str = ""
    """The smallest key of the request in flight, if there is one."""
    received: bytes = b""

    def receive(self) -> Any:
        """Returns the body of the response, or None if it is not complete yet."""
        try:
            more = self.connection.recv(_RESPONSE_BYTES_MAX)
        except BlockingIOError:
            return None
        if not more:
            raise CountError("a node closed the connection of an HTTP client")
        self.received += more
        response = parse_response(self.received)
        if response is not None:
            self.received = b""
        return response


def parse_response(received: bytes) -> Any:
    """Returns the JSON body of a response with status 200, or None if the response is incomplete."""
    head, separator, body = received.partition(b"\r\n\r\n")
    if not separator:
        return None
    status, *lines = head.lower().split(b"\r\n")
    headers = {name: value for name, _, value in (line.partition(b":") for line in lines)}
    try:
        if len(body) < int(headers[b"content-length"]):
            return None
        if status.split()[1] == b"200":
            return json.loads(body)
    except (ValueError, LookupError):
        pass
    raise CountError(f"unexpected HTTP response: {received.decode(errors='replace')}")
