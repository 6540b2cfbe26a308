"""The driver for plain HTTP: the standard library's client, idempotency keys, and a retry loop."""

import base64
import contextlib
import http.client
import itertools
import json
import time
import uuid
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlencode

from json_lines import DEADLINE_SECONDS, Json, arguments, serve

RETRIED_STATUSES = {429, 500, 503, 504}
CONTENT_REFUSED = {"FIELD_INVALID", "TOO_LARGE", "CROSS_SHARD", "REQUEST_ID_REUSED"}
BACKOFF_SECONDS = 0.02
NETWORK_ERRORS = (OSError, http.client.HTTPException, json.JSONDecodeError)


class Driver:
    def __init__(self, endpoints: list[str], attempt_seconds: float) -> None:
        self._endpoints = endpoints
        self._attempt_seconds = attempt_seconds
        # All requests use the endpoint with this index until an attempt fails there.
        self._current = 0
        self._unknown: dict[int, Json] = {}
        self._last_event_id = "0=0.0"
        self._stream: Iterator[Json] = iter(())

    def serve(self) -> None:
        names = ("write", "retry", "get", "get_many", "scan", "count", "watch", "follow", "open", "next")
        serve({name: getattr(self, name) for name in names})

    def key_for_attempt(self, idempotency_key: str) -> str:
        return idempotency_key

    def write(self, command: Json) -> Json:
        command.setdefault("idempotency_key", str(uuid.uuid4()))
        body: Json = {"ops": [it for op in command["ops"] for it in _ops(op)]}
        if "if_position" in command:
            body["conditions"] = [
                {"if": "pair", "key": body["ops"][0]["key"], "pair": command["if_position"]}
            ]
        if bound := command.get("if_at_least"):
            condition = {"if": "at_least", "key": body["ops"][0]["key"], "bound": int(bound)}
            body.setdefault("conditions", []).append(condition)
        path = f"/v1/{command['namespace']}/transactions"
        response = self._request(path, json.dumps(body), command["idempotency_key"])
        if "outcome" not in response:
            # An error describes one attempt. Only a refusal of the content also covers all others.
            covers_all = response["reason"] in CONTENT_REFUSED and "attempt" not in response["metadata"]
            if covers_all and response["applied"] == "no":
                first_applied = {"yes": True, "no": False}.get(response["metadata"].get("first_applied"))
                refusal = {"reason": response["reason"], "message": response["message"]}
                return {"result": "not_applied", "first_applied": first_applied, **refusal}
            self._unknown[command["id"]] = command
            return {"result": "unknown", "reason": response["reason"]}
        if response["conflict"]:
            return {"result": "unknown", "reason": "CONFLICT"}
        counter = (response.get("results") or [{}])[0].get("counter")
        return {
            "result": "not_applied" if response["outcome"] == "failed" else response["outcome"],
            "counter": None if counter is None else str(counter),
            "not_a_counter": response.get("failed") == "wrong_kind",
            "duplicate": response["duplicate"],
            "position": _position(response["pair"]),
        }

    def retry(self, command: Json) -> Json:
        return self.write({**self._unknown.pop(command["of"]), "id": command["id"]})

    def get(self, command: Json) -> Json:
        found = self._request(f"/v1/{command['namespace']}/objects/{command['key']}?encoding=hex")
        return {"object": None if found.get("absent") else _object_json(found)}

    def get_many(self, command: Json) -> Json:
        body = json.dumps({"keys": list(map(_bytes_json, command["keys"]))})
        objects = self._request(f"/v1/{command['namespace']}/read", body)["objects"]
        return {"objects": [None if found.get("absent") else _object_json(found) for found in objects]}

    def scan(self, command: Json) -> Json:
        objects: list[Json] = []
        query = {"prefix": command["prefix"], "encoding": "hex"}
        while True:
            page = self._request(f"/v1/{command['namespace']}/objects?{urlencode(query)}")
            objects += map(_object_json, page["objects"])
            if page["page_token"] is None:
                return {"objects": objects}
            query["page_token"] = page["page_token"]

    def count(self, command: Json) -> Json:
        count, query = 0, {"prefix": command["prefix"], "encoding": "hex"}
        while True:
            page = self._request(f"/v1/{command['namespace']}/count?{urlencode(query)}")
            count += page["count"]
            if page["page_token"] is None:
                return {"count": count}
            query["page_token"] = page["page_token"]

    def open(self, command: Json) -> Json:
        if command["stream"] != "watch":
            raise ValueError("the only stream of plain HTTP is a watch")
        self._last_event_id = ""
        query = {"prefix": command["prefix"], "encoding": "hex", "progress": "true"}
        self._stream = self._events(f"/v1/{command['namespace']}/watch?{urlencode(query)}")
        return {}

    def next(self, _: Json) -> Json:
        event = next(self._stream)
        return {"event": event["event"], "keys": [_value_json(it["key"]) for it in event.get("changes", [])]}

    def watch(self, command: Json) -> Json:
        marks, parts = {}, {}
        for event in self._watch(command["namespace"]):
            for change in event.get("changes", []):
                if (key := _value_json(change["key"])) in command["keys"]:
                    marks[key], parts[key] = event.get("across_shards", False), event.get("parts")
            if len(marks) == len(command["keys"]):
                return {"across_shards": marks, "parts": parts}
        raise TimeoutError("no node has served the watch")

    def follow(self, command: Json) -> Json:
        events: list[Json] = []
        for event in self._watch(command["namespace"]):
            if event["event"] == "gap":
                return {"events": [*events, {"event": "gap"}]}
            changes = [
                _change_json(it["key"], change) for it in event["changes"] for change in it["components"]
            ]
            events.append({"event": "change", "position": _position(event["pair"]), "changes": changes})
            if any(change["key"] == command["until"] for change in changes):
                return {"events": events}
        raise TimeoutError("no node has served the watch")

    def _watch(self, namespace: str) -> Iterator[Json]:
        return (it for it in self._events(f"/v1/{namespace}/watch") if it["event"] != "progress")

    def _events(self, path: str) -> Iterator[Json]:
        """Yields server-sent events, and reconnects as an `EventSource` does."""
        for connection in self._connections():
            with contextlib.suppress(*NETWORK_ERRORS), contextlib.closing(connection):
                headers = {"Last-Event-ID": self._last_event_id} if self._last_event_id else {}
                connection.request("GET", path, headers=headers)
                fields = {}
                for line in connection.getresponse():
                    name, _, value = line.decode().rstrip("\n").partition(": ")
                    if line != b"\n":
                        fields[name] = value
                        continue
                    self._last_event_id = fields.pop("id", self._last_event_id)
                    event = json.loads(fields.pop("data", "{}"))
                    if event.get("event") in ("change", "gap", "progress"):
                        yield event

    def _request(self, path: str, body: str | None = None, idempotency_key: str | None = None) -> Json:
        for connection in self._connections():
            headers = {"Content-Type": "application/json"}
            if idempotency_key is not None:
                headers["Idempotency-Key"] = self.key_for_attempt(idempotency_key)
            with contextlib.suppress(*NETWORK_ERRORS), contextlib.closing(connection):
                connection.request("GET" if body is None else "POST", path, body, headers)
                response = connection.getresponse()
                document: Json = json.load(response)
                if response.status not in RETRIED_STATUSES or document["metadata"].get("lasting") == "true":
                    return document
        raise TimeoutError(f"no node has served {path}")

    def _connections(self) -> Iterator[http.client.HTTPConnection]:
        """Yields one connection for each attempt, until the deadline."""
        deadline = time.monotonic() + DEADLINE_SECONDS
        for failures, index in enumerate(itertools.count(self._current)):
            self._current = index % len(self._endpoints)
            # Later attempts may take longer, so that a slow machine still makes progress.
            timeout = self._attempt_seconds * (1 + failures // len(self._endpoints))
            yield http.client.HTTPConnection(self._endpoints[index % len(self._endpoints)], timeout=timeout)
            if time.monotonic() > deadline:
                return
            time.sleep(BACKOFF_SECONDS)


def _ops(op: Json) -> list[Json]:
    """Converts an operation to those of the HTTP API."""
    encoded: Json = {field: _bytes_json(op[field]) for field in ("key", "name", "value") if field in op}
    expire = {"op": "expire", "key": encoded["key"], "after_ms": op.get("ttl_ms") or 0}
    if op["op"] == "expire":
        return [expire]
    converted = {"op": op["op"], **encoded, **({"delta": int(op["delta"])} if "delta" in op else {})}
    if op.get("no_result"):
        converted["no_result"] = True
    return [converted, expire] if op.get("ttl_ms") else [converted]


def _bytes_json(digits: str) -> Json:
    return {"base64": base64.b64encode(bytes.fromhex(digits)).decode()}


def _object_json(found: Json) -> Json:
    components = found.get("components") or [{"name": "", "value": found["value"]}]
    return {
        "key": _value_json(found["key"]),
        "position": _position(found["pair"]),
        "components": {str(_value_json(it["name"])): _value_json(it["value"]) for it in components},
        "ttl_ms": found.get("ttl_ms"),
    }


def _change_json(key: Any, change: Json) -> Json:
    effect = {"added": str(change["added"])} if "added" in change else {"value": _value_json(change["new"])}
    return {"key": _value_json(key), "name": _value_json(change["name"]), **effect}


def _value_json(value: str | Json | None) -> str | Json | None:
    if value is None:
        return None
    if isinstance(value, str):
        return value.encode().hex()
    return (
        {"counter": str(value["counter"])} if "counter" in value else base64.b64decode(value["base64"]).hex()
    )


def _position(pair: Json) -> str:
    return f"{pair['epoch']}.{pair['version']}"


if __name__ == "__main__":
    Driver(*arguments()).serve()
