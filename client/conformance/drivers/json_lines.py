"""The command loop that the drivers in Python share."""

import json
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

THREADS = 32
# No call may reach this deadline, because the runner ends calls by injecting errors.
DEADLINE_SECONDS = 200

Json = dict[str, Any]


def arguments() -> tuple[list[str], float]:
    """Returns the endpoints, and the timeout of an attempt in seconds."""
    if len(sys.argv) != 3:
        sys.exit(f"usage: {sys.argv[0]} ENDPOINTS ATTEMPT_TIMEOUT_MS")
    return sys.argv[1].split(","), int(sys.argv[2]) / 1000


def serve(commands: dict[str, Callable[[Json], Json]]) -> None:
    """Runs each command in a thread, and exits at the end of the input."""
    output_lock = threading.Lock()

    def run(command: Json) -> None:
        try:
            response = commands[command["command"]](command)
        except Exception as error:
            response = {"error": repr(error)}
        line = json.dumps({**response, "id": command["id"]})
        with output_lock:
            print(line, flush=True)

    threads = ThreadPoolExecutor(THREADS)
    for line in sys.stdin:
        threads.submit(run, json.loads(line))
    # A normal exit would wait for the running commands.
    os._exit(0)
