"""Reads one JSON request per line, sends it to the server, and prints one JSON response.

`ok`: the operation took effect. `fail`: it did not, and never will. `info`: the outcome is unknown.
When in doubt respond `info`, and never retry. Print diagnostics to standard error.
"""

import json
import os
import socket
import sys
from typing import Any

HOST, PORT = os.environ["SERVERS"].split(",")[0].split(":")


def call(*command: Any) -> dict[str, Any]:
    with socket.create_connection((HOST, int(PORT))) as connection, connection.makefile() as lines:
        connection.sendall(json.dumps(command).encode() + b"\n")
        result = json.loads(lines.readline())
    return {"type": "fail", "error": "refused"} if result is False else {"type": "ok", "value": result}


def execute(f: str, key: int | None = None, value: Any = None) -> dict[str, Any]:
    # A client needs only the cases of the workloads that you run.
    match os.environ["WORKLOAD"], f:
        case "register" | "sessions", "read":  # Returns null if the key is absent.
            return call("get", key)
        case "register" | "sessions", "write":
            return call("put", key, value)
        case "register", "cas":  # The value is [old, new].
            return call("cas", key, *value)
        case "set", "add":
            return call("put", value, True)
        case "set", "read":
            return {"type": "ok", "value": [int(element) for element in call("all")["value"]]}
        case "counter", "add":
            return call("increment", "counter", value)
        case "counter", "read":
            return call("get", "counter")
        case "append", "txn":  # Returns the steps [["append", 1, 5], ["r", 2, null]] with a list for null.
            return call("transact", value)
        case "bank", "open":  # The value is {account: balance}, as is the result of a read.
            return call("create", value)
        case "bank", "transfer":
            return call("move", str(value["from"]), str(value["to"]), value["amount"])
        case "bank", "read":
            return call("all")
    # A cluster can support "status": {"type": "ok", "healthy": true, "primaries": ["servers-0"]}.
    return {"type": "fail", "error": f"{f} is not supported"}


for line in sys.stdin:
    try:
        response = execute(**json.loads(line))
    except ConnectionRefusedError as error:  # The request was not sent.
        response = {"type": "fail", "error": str(error)}
    except (OSError, json.JSONDecodeError) as error:
        response = {"type": "info", "error": str(error)}
    print(json.dumps(response), flush=True)
