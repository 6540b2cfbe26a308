"""The driver for the Python library. Cancellable writes use the asyncio API, and others the blocking one."""

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from datetime import timedelta
from functools import cached_property
from typing import TypeVar

import understudy_client as understudy
from json_lines import DEADLINE_SECONDS, Json, arguments, serve

T = TypeVar("T", understudy.Transaction, understudy.AsyncTransaction)


class Driver:
    def __init__(self, endpoints: list[str], attempt_seconds: float) -> None:
        direct = os.environ.get("DIRECT_ROUTING") != "off"
        self._client = understudy.Client(
            endpoints, timeout=DEADLINE_SECONDS, attempt_timeout=attempt_seconds, direct_routing=direct
        )
        self._async_client = understudy.AsyncClient(
            endpoints, timeout=DEADLINE_SECONDS, attempt_timeout=attempt_seconds, direct_routing=direct
        )
        self._unknown: dict[int, understudy.OutcomeUnknown] = {}
        self._cancellable: dict[int, Future[understudy.Written]] = {}
        self._cancellable_lock = threading.Lock()
        self._cursor: understudy.Cursor | None = None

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

    def watch(self, command: Json) -> Json:
        marks = {}
        watch = self._namespace(command).watch()
        for event in watch:
            if isinstance(event, understudy.Change):
                keys = (changed.key.hex() for changed in event.objects)
                marks.update({key: event.across_shards for key in keys if key in command["keys"]})
            if len(marks) == len(command["keys"]):
                break
        watch.close()
        return {"across_shards": marks}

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

    def _report(self, command: Json, write: Callable[[], understudy.Written]) -> Json:
        try:
            written = write()
        except understudy.NotApplied as error:
            return {"result": "not_applied", "reason": error.reason, "message": str(error)}
        except understudy.OutcomeUnknown as error:
            self._unknown[command["id"]] = error
            is_conflict = isinstance(error, understudy.InConflict)
            return {"result": "unknown", "reason": "CONFLICT" if is_conflict else error.reason}
        except CancelledError:
            return {"result": "unknown"}
        first = written.results[0] if written.results else None
        return {
            "result": "applied" if written.applied else "condition_failed",
            "counter": str(first) if type(first) is int else None,
            "duplicate": written.duplicate,
            "position": str(written.position),
        }


def _build(transaction: T, command: Json) -> T:
    for op in command["ops"]:
        key = bytes.fromhex(op["key"])
        ttl = timedelta(milliseconds=op["ttl_ms"]) if op.get("ttl_ms") else None
        if op["op"] == "add":
            transaction.add(key, int(op["delta"]))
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
    return transaction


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
    names = ("write", "retry", "cancel", "fork", "get", "get_many", "scan", "watch", "follow")
    serve({name: getattr(driver, name) for name in names})
