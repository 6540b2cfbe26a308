"""The commands of the database, as pure functions of its data. A command is a request of the harness."""

import os
from typing import Any

from bugs import BUG

Json = dict[str, Any]
LAG_SECONDS = float(os.environ.get("LAG", "0"))


def is_read(command: Json) -> bool:
    if command["f"] == "txn":
        return all(step[0] == "r" for step in command["value"])
    return command["f"] in ("read", "get")


def evaluate(data: Json, command: Json) -> tuple[Json, Json]:
    """Returns the response, and the new values of the keys that the command changes."""
    key, value = str(command.get("key")), command.get("value")
    match command.get("workload"), command["f"], value:
        case "register", "read", _:
            return ok(data.get(key)), {}
        case "register", "write", _:
            return ok(), {key: value}
        case "register", "cas", [old, new] if data.get(key) == old:
            return ok(), {key: new}
        case "set" | "custom", "read", _:
            return ok([int(element) for element, shown in data.items() if shown <= command["time"]]), {}
        case "set" | "custom", "add", _:
            return ok(), {str(value): command["time"] + LAG_SECONDS if LAG_SECONDS else 0}
        case "counter", "read", _:
            return ok(data.get("sum", 0)), {}
        case "counter", "add", _:
            return ok(), {"sum": data.get("sum", 0) + value}
        case "append", "txn", list(steps):
            return transact(data, steps)
        case "bank", "read", _:
            return ok(dict(data)), {}
        case "bank", "open", dict(balances):
            return ok(), balances | data
        case "bank", "transfer", {"from": source, "to": target, "amount": amount}:
            left, received = data.get(str(source), 0) - amount, data.get(str(target), 0) + amount
            if left >= 0:
                return ok(), {str(source): left, str(target): received}
        case "custom", "get", _:
            return ok(data.get(key)), {}
        case "custom", "put", _:
            # BUG: the write is acknowledged and discarded.
            return ok(), {} if BUG == "stores-nothing" else {key: value}
        case "custom", "enqueue", _:
            return ok(), {"queue": [*data.get("queue", []), value]}
        case "custom", "dequeue", _:
            first, *rest = data.get("queue") or [None]
            return ok(first), {"queue": rest}
        case "custom", "acquire", _ if data.get("holder") is None:
            return ok(), {"holder": value}
        case "custom", "release", _ if data.get("holder") == value:
            return ok(), {"holder": None}
        # Only the bugs `lost-update` and `write-skew` send this command.
        case _, "store", {"expected": expected, "response": response, "changes": changes}:
            if all(data.get(name) == old for name, old in expected.items()):
                return response, changes
    return {"type": "fail", "error": "refused"}, {}


def transact(data: Json, steps: list[list[Any]]) -> tuple[Json, Json]:
    changes: Json = {}
    results = []
    for f, key, element in steps:
        elements: list[int] = changes.get(str(key)) or data.get(str(key), [])
        if f == "append":
            changes[str(key)] = [*elements, element]
        results.append([f, key, element if f == "append" else elements])
    return ok(results), changes


def ok(value: Any = None) -> Json:
    return {"type": "ok", "value": value}
