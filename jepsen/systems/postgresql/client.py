"""A PostgreSQL client for the workload `append`. Each list is a row with an array."""

import json
import os
import sys
import time
from functools import cache
from typing import Any

import psycopg
from psycopg.errors import DeadlockDetected, SerializationFailure

HOST, PORT = os.environ["SERVERS"].split(":")
ISOLATION = psycopg.IsolationLevel[os.environ["ISOLATION"].upper().replace(" ", "_")]
APPEND = """INSERT INTO lists VALUES (%s, ARRAY[%s::bigint])
            ON CONFLICT (key) DO UPDATE SET elements = lists.elements || excluded.elements"""


@cache
def connection() -> psycopg.Connection[Any]:
    opened = psycopg.connect(host=HOST, port=PORT, user="test", dbname="postgres", autocommit=True)
    opened.isolation_level = ISOLATION
    return opened


def step(f: str, key: int, value: Any) -> list[Any]:
    if f == "append":
        connection().execute(APPEND, (key, value))
    else:
        row = connection().execute("SELECT elements FROM lists WHERE key = %s", (key,)).fetchone()
        value = row[0] if row else []
    # An application's pause between statements makes transactions overlap.
    time.sleep(0.005)
    return [f, key, value]


def execute(f: str, value: Any = None) -> dict[str, Any]:
    if f != "txn":
        return {"type": "fail", "error": f"{f} is not supported"}
    with connection().transaction():
        return {"type": "ok", "value": [step(*it) for it in value]}


for line in sys.stdin:
    try:
        response = execute(**json.loads(line))
    except (SerializationFailure, DeadlockDetected) as error:
        response = {"type": "fail", "error": error.diag.message_primary}
    except psycopg.OperationalError as error:
        connection.cache_clear()
        response = {"type": "info", "error": str(error)}
    print(json.dumps(response), flush=True)
