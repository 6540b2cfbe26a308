"""The runner's side of the protocol with a driver. README.md specifies the commands."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .expect import Violation, expect_equal
from .freezing import freeze
from .store import Components, Value

# The longest line has the events of a log with some values of 1 MiB, in hexadecimal digits.
LINE_BYTES_MAX = 256 * 1024 * 1024

Json = dict[str, Any]


@dataclass(frozen=True)
class Client:
    """A client under test: its driver's command, and its properties that checks depend on."""

    name: str
    command: Sequence[str]
    speaks_http: bool = False
    """True for plain HTTP, which has no sessions, and whose follower is a watch."""
    routes: bool = False
    """True if the client always looks up routes, and asks a manager whether a namespace is unknown."""
    forks: bool = False


class Call(asyncio.Future[Json]):
    """A command that a driver is running. Awaiting it returns the response."""

    id: int
    started_at: float


class Driver:
    def __init__(self, process: asyncio.subprocess.Process, namespace: str) -> None:
        self.namespace = namespace
        self.no_manager_calls: list[Call] = []
        """The calls that have ended with NO_MANAGER."""
        self._process = process
        self._ids = itertools.count(1)
        self._calls: dict[int, Call] = {}
        self._reader = asyncio.create_task(self._read())

    @classmethod
    async def start(
        cls,
        client: Client,
        endpoints: Sequence[str],
        namespace: str,
        attempt_ms: int,
        variables: Mapping[str, str],
    ) -> "Driver":
        arguments = [*client.command, ",".join(endpoints), str(attempt_ms)]
        pipe = asyncio.subprocess.PIPE
        environment = {**os.environ, **variables}
        process = await asyncio.create_subprocess_exec(
            *arguments, stdin=pipe, stdout=pipe, env=environment, limit=LINE_BYTES_MAX
        )
        return cls(process, namespace)

    async def close(self) -> None:
        self._reader.cancel()
        for call in self._calls.values():
            call.cancel()
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()

    def freeze(self) -> None:
        freeze(self._process.pid)

    def thaw(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def call(self, command: str, **fields: Any) -> Call:
        if self._reader.done():
            raise Violation("the driver has exited")
        call = Call()
        call.id, call.started_at = next(self._ids), time.monotonic()
        self._calls[call.id] = call
        line = {"id": call.id, "command": command, "namespace": self.namespace, **fields}
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps(line).encode() + b"\n")
        return call

    def write(self, *ops: Json, **options: Any) -> Call:
        return self.call("write", ops=ops, **{name: it for name, it in options.items() if it is not None})

    async def apply(self, *ops: Json, **options: Any) -> Json:
        """Runs a write that has to succeed."""
        response = await self.write(*ops, **options)
        expect_equal(f"the result of a write ({response.get('reason')})", response["result"], "applied")
        return response

    async def get(self, key: bytes) -> Json | None:
        found: Json | None = (await self.call("get", key=key.hex()))["object"]
        return found

    async def scan(self, prefix: bytes = b"") -> dict[bytes, Components]:
        objects = (await self.call("scan", prefix=prefix.hex()))["objects"]
        return {bytes.fromhex(found["key"]): components_of(found) for found in objects}

    async def open(self, stream: str, prefix: bytes, cursor: str | None = None) -> None:
        await self.call("open", stream=stream, prefix=prefix.hex(), **({"cursor": cursor} if cursor else {}))

    async def next_event(self) -> Json:
        """Returns the stream's next event that is not progress."""
        while (event := await self.call("next"))["event"] == "progress":
            pass
        return event

    async def expect_change(self, key: bytes) -> Json:
        """Requires that the stream's next event, apart from progress, is a change of the key."""
        event = await self.next_event()
        expect_equal("the next event", (event["event"], event.get("keys")), ("change", [key.hex()]))
        return event

    async def _read(self) -> None:
        assert self._process.stdout is not None
        problem = "the driver has exited"
        try:
            while line := await self._process.stdout.readline():
                response = json.loads(line)
                call = self._calls.pop(response["id"])
                if b"NO_MANAGER" in line:
                    self.no_manager_calls.append(call)
                if call.done():
                    continue
                if "error" in response:
                    call.set_exception(Violation(f"the driver reports: {response['error']}"))
                else:
                    call.set_result(response)
        except (ValueError, KeyError, TypeError) as error:
            problem = f"the driver wrote an invalid line: {error!r}"
        for call in self._calls.values():
            if not call.done():
                call.set_exception(Violation(problem))


def add(key: bytes, delta: int = 1) -> Json:
    return {"op": "add", "key": key.hex(), "delta": str(delta)}


def put(key: bytes, value: bytes, ttl_ms: int | None = None) -> Json:
    return {"op": "put", "key": key.hex(), "value": value.hex(), **({"ttl_ms": ttl_ms} if ttl_ms else {})}


def delete(key: bytes) -> Json:
    return {"op": "delete", "key": key.hex()}


def set_component(key: bytes, name: bytes, value: bytes) -> Json:
    return {"op": "set", "key": key.hex(), "name": name.hex(), "value": value.hex()}


def value_of(value: str | Json) -> Value:
    return bytes.fromhex(value) if isinstance(value, str) else int(value["counter"])


def components_of(found: Json | None) -> Components:
    components = {} if found is None else found["components"]
    return {bytes.fromhex(name): value_of(value) for name, value in components.items()}


def position_of(text: str) -> tuple[int, int]:
    epoch, version = text.split(".")
    return int(epoch), int(version)
