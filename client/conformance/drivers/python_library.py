"""The driver for the Python library. Cancellable writes use the asyncio API, and others the blocking one."""

import asyncio
import os
import threading
from collections.abc import Callable, Generator
from concurrent.futures import CancelledError, Future
from datetime import timedelta
from functools import cached_property
from typing import Any, TypeVar

import understudy_client as understudy
from json_lines import DEADLINE_SECONDS, Json, arguments, serve

T = TypeVar("T", understudy.Transaction, understudy.AsyncTransaction)


class TooLow(Exception):
    """The step `require` of a transaction has failed."""


class Driver:
    def __init__(self, endpoints: list[str], attempt_seconds: float) -> None:
        options: dict[str, Any] = {
            "timeout": DEADLINE_SECONDS,
            "attempt_timeout": attempt_seconds,
            "direct_routing": os.environ.get("DIRECT_ROUTING") != "off",
            "site": os.environ.get("SITE"),
        }
        self._client = understudy.Client(endpoints, **options)
        self._async_client = understudy.AsyncClient(endpoints, **options)
        self._unknown: dict[int, understudy.OutcomeUnknown] = {}
        self._cancellable: dict[int, Future[understudy.Written]] = {}
        self._cancellable_lock = threading.Lock()
        self._cursor: understudy.Cursor | None = None
        self._stream: Generator[Any, None, None] | None = None
        self._is_mirror = False
        self._copy: dict[bytes, understudy.Object] = {}
        self._locks: dict[int, understudy.Lock] = {}

    def write(self, command: Json) -> Json:
        if command.get("cancellable"):
            return self._report(command, self._start_cancellable(command).result)
        transaction = _build(self._namespace(command).transaction(), command)
        return self._report(
            command, lambda: transaction.commit(idempotency_key=command.get("idempotency_key"))
        )

    def retry(self, command: Json) -> Json:
        return self._report(command, self._unknown.pop(command["of"]).retry)

    def cancel(self, command: Json) -> Json:
        with self._cancellable_lock:
            self._cancellable[command["of"]].cancel()
        return {}

    def fork(self, command: Json) -> Json:
        pids = []
        for ops in command["children"]:
            if (pid := os.fork()) == 0:
                status = 1
                try:
                    status = int(
                        any(self.write({**command, "ops": [op]})["result"] != "applied" for op in ops)
                    )
                finally:
                    os._exit(status)
            pids.append(pid)
        statuses = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
        return {"error": f"the children exited with {statuses}"} if any(statuses) else {}

    def get(self, command: Json) -> Json:
        found = self._namespace(command).get(bytes.fromhex(command["key"]))
        return {"object": None if found is None else _object_json(found)}

    def get_many(self, command: Json) -> Json:
        objects = self._namespace(command).get_many(map(bytes.fromhex, command["keys"]))
        return {"objects": [None if found is None else _object_json(found) for found in objects]}

    def scan(self, command: Json) -> Json:
        objects = self._namespace(command).scan(bytes.fromhex(command["prefix"]))
        return {"objects": list(map(_object_json, objects))}

    def count(self, command: Json) -> Json:
        return {"count": self._namespace(command).count(bytes.fromhex(command["prefix"]))}

    def watch(self, command: Json) -> Json:
        marks, parts = {}, {}
        watch = self._namespace(command).watch()
        for event in watch:
            if isinstance(event, understudy.Change):
                keys = (changed.key.hex() for changed in event.objects)
                for key in set(keys).intersection(command["keys"]):
                    marks[key], parts[key] = event.across_shards, event.parts
            if len(marks) == len(command["keys"]):
                break
        watch.close()
        return {"across_shards": marks, "parts": parts}

    def follow(self, command: Json) -> Json:
        events: list[Json] = []
        follower = self._namespace(command).follow(self._cursor)
        for event in follower:
            # An application would store the cursor as text.
            self._cursor = understudy.Cursor.parse(str(event.cursor))
            if isinstance(event, understudy.Gap):
                events.append({"event": "gap"})
                break
            if isinstance(event, understudy.Undo):
                events.append({"event": "undo", "after": str(event.after)})
                continue
            changes = [
                _change_json(changed.key, it) for changed in event.objects for it in changed.components
            ]
            events.append({"event": "change", "position": str(event.position), "changes": changes})
            if any(change["key"] == command["until"] for change in changes):
                break
        follower.close()
        return {"events": events}

    def open(self, command: Json) -> Json:
        namespace, prefix = self._namespace(command), bytes.fromhex(command["prefix"])
        cursor = understudy.Cursor.parse(command["cursor"]) if "cursor" in command else None
        if self._stream is not None:
            self._stream.close()
        self._is_mirror = command["stream"] == "mirror"
        if self._is_mirror:
            self._copy = {} if cursor is None else self._copy
            self._stream = namespace.mirror(prefix, cursor)
        elif command["stream"] == "watch":
            self._stream = namespace.watch(prefix, progress=True)
        else:
            self._stream = namespace.follow(cursor, prefix=prefix, progress=True)
        return {}

    def next(self, _: Json) -> Json:
        assert self._stream is not None
        event = next(self._stream)
        response: Json = {"event": type(event).__name__.lower(), "cursor": str(event.cursor)}
        if isinstance(event, understudy.Page | understudy.Change):
            response["keys"] = [it.key.hex() for it in event.objects]
        if self._is_mirror:
            understudy.apply_event(self._copy, event)
            response["copy"] = list(map(_object_json, self._copy.values()))
        return response

    def modify(self, command: Json) -> Json:
        key, name = bytes.fromhex(command["key"]), bytes.fromhex(command.get("name", ""))

        def function(found: understudy.Object | None) -> understudy.Modification | bytes | int:
            old = None if found is None else found.get(name)
            if command["action"] == "double":
                return old * 2 if isinstance(old, int) else 1
            if command["action"] == "append":
                return (old if isinstance(old, bytes) else b"") + bytes.fromhex(command["value"])
            return understudy.KEEP if command["action"] == "keep" else understudy.DELETE

        namespace = self._namespace(command)
        return self._report(command, lambda: namespace.modify(key, function, name=name, ttl=_ttl(command)))

    def transact(self, command: Json) -> Json:
        runs: list[list[bytes | int | None]] = []

        def function(handle: understudy.TransactionHandle) -> None:
            reads: list[bytes | int | None] = []
            runs.append(reads)
            for step in command["steps"]:
                _run_step(handle, step, reads)

        namespace, key = self._namespace(command), command.get("idempotency_key")
        try:
            response = self._report(command, lambda: namespace.transact(function, idempotency_key=key))
        except TooLow:
            response = {"result": "raised"}
        if response["result"] in ("applied", "raised"):
            response["reads"] = list(map(_value_json, runs[-1]))
        return {**response, "runs": len(runs)}

    def create_namespace(self, command: Json) -> Json:
        names = ("mode", "shards", "copies", "transactions", "if_not_exists")
        options = {name: command[name] for name in names if name in command}
        return self._report(command, lambda: self._client.create_namespace(command["namespace"], **options))

    def delete_namespace(self, command: Json) -> Json:
        name, if_exists = command["namespace"], command.get("if_exists", False)
        return self._report(command, lambda: self._client.delete_namespace(name, if_exists=if_exists))

    def lock(self, command: Json) -> Json:
        timeout = command["timeout_ms"] / 1000 if "timeout_ms" in command else None
        lock = self._namespace(command).lock(bytes.fromhex(command["key"]), command["ttl_ms"] / 1000, timeout)
        try:
            self._locks[command["id"]] = lock.acquire()
        except understudy.NotApplied as error:
            if error.reason == "DEADLINE_PASSED" and timeout is not None:
                return {"token": None, "unavailable": str(error)}
            if error.reason != "LOCK_TIMEOUT":
                raise
            return {"token": None}
        return {"token": str(lock.token), "owner": lock.owner.encode().hex()}

    def unlock(self, command: Json) -> Json:
        return {"was_held": self._locks[command["of"]].release()}

    def lost(self, command: Json) -> Json:
        lock = self._locks[command["of"]]
        lock.lost.wait()
        return {"held": lock.held}

    def _namespace(self, command: Json) -> understudy.Namespace:
        return self._client.namespace(command["namespace"])

    @cached_property
    def _loop(self) -> asyncio.AbstractEventLoop:
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        return loop

    def _start_cancellable(self, command: Json) -> Future[understudy.Written]:
        transaction = _build(self._async_client.namespace(command["namespace"]).transaction(), command)
        with self._cancellable_lock:
            commit = transaction.commit(idempotency_key=command.get("idempotency_key"))
            future = self._cancellable[command["id"]] = asyncio.run_coroutine_threadsafe(commit, self._loop)
        return future

    def _report(self, command: Json, write: Callable[[], object]) -> Json:
        try:
            written = write()
        except understudy.NotApplied as error:
            details = {"message": str(error), "first_applied": error.first_applied}
            return {"result": "not_applied", "reason": error.reason, **details}
        except understudy.OutcomeUnknown as error:
            self._unknown[command["id"]] = error
            is_conflict = isinstance(error, understudy.InConflict)
            return {"result": "unknown", "reason": "CONFLICT" if is_conflict else error.reason}
        except CancelledError:
            return {"result": "unknown"}
        if isinstance(written, understudy.Transacted):
            return {"result": "duplicate" if written.duplicate else "applied"}
        if not isinstance(written, understudy.Written):
            return {"result": "kept" if written is None else "applied"}
        first = written.results[0] if written.results else None
        return {
            "result": "applied" if written.applied else "condition_failed",
            "counter": str(first) if type(first) is int else None,
            "not_a_counter": written.not_a_counter,
            "duplicate": written.duplicate,
            "position": str(written.position),
        }


def _build(transaction: T, command: Json) -> T:
    for op in command["ops"]:
        key, ttl = bytes.fromhex(op["key"]), _ttl(op)
        if op["op"] == "add":
            transaction.add(key, int(op["delta"]), no_result=op.get("no_result", False))
        elif op["op"] == "delete":
            transaction.delete(key)
        elif op["op"] != "expire":
            name = bytes.fromhex(op["name"]) if op["op"] == "set" else None
            transaction.put(key, bytes.fromhex(op["value"]), name=name, ttl=ttl)
        elif ttl is None:
            transaction.persist(key)
        else:
            transaction.expire(key, ttl)
    if "if_position" in command:
        position = understudy.Position(*map(int, command["if_position"].split(".")))
        transaction.if_position(bytes.fromhex(command["ops"][0]["key"]), position)
    if bound := command.get("if_at_least"):
        transaction.if_at_least(bytes.fromhex(command["ops"][0]["key"]), int(bound))
    if condition := command.get("if_value"):
        transaction.if_value(bytes.fromhex(condition["key"]), bytes.fromhex(condition["value"]))
    return transaction


def _run_step(handle: understudy.TransactionHandle, step: Json, reads: list[bytes | int | None]) -> None:
    op, key = step["op"], bytes.fromhex(step.get("key", ""))
    if op == "require":
        if sum(value for value in reads if isinstance(value, int)) < int(step["at_least"]):
            raise TooLow
    elif op == "put":
        handle.put(key, bytes.fromhex(step["value"]))
    elif op == "add":
        handle.add(key, int(step["delta"]))
    elif op == "delete":
        handle.delete(key)
    else:
        found = handle.get(key)
        value = None if found is None else found.value
        if op == "get":
            reads.append(value)
        else:
            handle.put(key, (value if isinstance(value, bytes) else b"") + bytes.fromhex(step["value"]))


def _ttl(fields: Json) -> timedelta | None:
    return timedelta(milliseconds=fields["ttl_ms"]) if fields.get("ttl_ms") else None


def _object_json(found: understudy.Object) -> Json:
    return {
        "key": found.key.hex(),
        "position": str(found.position),
        "components": {name.hex(): _value_json(value) for name, value in found.components.items()},
        "ttl_ms": None if found.ttl is None else found.ttl // timedelta(milliseconds=1),
    }


def _change_json(key: bytes, change: understudy.ComponentChange) -> Json:
    effect = {"value": _value_json(change.new)} if change.added is None else {"added": str(change.added)}
    return {"key": key.hex(), "name": change.name.hex(), **effect}


def _value_json(value: bytes | int | None) -> str | Json | None:
    if value is None:
        return None
    return {"counter": str(value)} if isinstance(value, int) else value.hex()


if __name__ == "__main__":
    driver = Driver(*arguments())
    serve({name: getattr(driver, name) for name in vars(Driver) if not name.startswith("_")})
