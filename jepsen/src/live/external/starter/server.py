"""A small database that logs each change and replays the log at startup. One line has a bug."""

import json
import os
import socketserver
import threading
from pathlib import Path
from typing import Any

# BUG: acknowledged writes wait in this buffer, so a kill loses them. Set it to 0 to fix the server.
LOG_BUFFER_BYTES = 1_000_000

data: dict[str, Any] = {}
lock = threading.Lock()


def execute(command: Any) -> tuple[Any, dict[str, Any]]:
    """Returns the result, which is False if the command is refused, and the keys to change."""
    match command:
        case "get", key:
            return data.get(str(key)), {}
        case ("all",):
            return dict(data), {}
        case "put", key, value:
            return None, {str(key): value}
        case "cas", key, old, new if data.get(str(key)) == old:
            return None, {str(key): new}
        case "increment", key, amount:
            return None, {key: data.get(key, 0) + amount}
        case "create", values:
            return None, values | data
        case "move", source, target, amount if data.get(source, 0) >= amount:
            return None, {source: data[source] - amount, target: data[target] + amount}
        case "transact", steps:
            return transact(steps)
    return False, {}


def transact(steps: list[list[Any]]) -> tuple[Any, dict[str, Any]]:
    changes: dict[str, Any] = {}
    for step in steps:
        key = str(step[1])
        elements = changes.get(key, data.get(key, []))
        if step[0] == "append":
            changes[key] = [*elements, step[2]]
        else:
            step[2] = elements
    return steps, changes


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        request = json.loads(self.rfile.readline())
        with lock:
            result, changes = execute(request)
            if changes:
                log.write(json.dumps(changes).encode() + b"\n")
                data.update(changes)
        self.wfile.write(json.dumps(result).encode() + b"\n")


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    request_queue_size = 128


path = Path(os.environ["DIR"], "log")
with path.open("ab", buffering=LOG_BUFFER_BYTES) as log:
    # A kill can leave an incomplete last record.
    log.truncate(path.read_bytes().rfind(b"\n") + 1)
    for record in path.read_bytes().splitlines():
        data.update(json.loads(record))
    print(f"recovered {len(data)} keys", flush=True)
    Server((os.environ["HOST"], int(os.environ["PORT"])), Handler).serve_forever()
