"""An etcd client for the workloads `register` and `set`. It uses etcd's JSON gateway."""

import json
import os
import sys
from base64 import b64decode, b64encode
from contextlib import suppress
from http.client import HTTPException
from typing import Any
from urllib.request import urlopen

SERVERS = os.environ["SERVERS"].split(",")
# Each client stays with one member, so that a partitioned member still gets requests.
MEMBER = int(os.environ["INDEX"]) % len(SERVERS)
SERIALIZABLE = {"linearizable": False, "serializable": True}[os.environ["READS"]]


def call(path: str, body: dict[str, Any], member: int = MEMBER) -> Any:
    with urlopen(f"http://{SERVERS[member]}/v3/{path}", json.dumps(body).encode(), timeout=1) as response:
        return json.load(response)


def encode(value: Any) -> str:
    return b64encode(json.dumps(value).encode()).decode()


def status() -> dict[str, Any]:
    leaders, ids = [], {}
    for member in range(len(SERVERS)):
        with suppress(OSError, HTTPException):
            state = call("maintenance/status", {}, member)
            leaders.append(state.get("leader"))
            ids[f"servers-{member}"] = state["header"]["member_id"]
    elected = [name for name in ids if leaders.count(ids[name]) > len(SERVERS) / 2]
    healthy = any(leaders.count(it) == len(SERVERS) for it in ids.values())
    return {"type": "ok", "healthy": healthy, "primaries": elected}


def execute(f: str, key: int | None = None, value: Any = None) -> dict[str, Any]:
    if f == "status":
        return status()
    if f == "read" and key is None:
        # A range from one zero byte to one zero byte means all keys.
        found = call("kv/range", {"key": "AA==", "range_end": "AA==", "serializable": SERIALIZABLE})
        return {"type": "ok", "value": [int(b64decode(it["value"])) for it in found.get("kvs", [])]}
    if f == "read":
        found = call("kv/range", {"key": encode(key), "serializable": SERIALIZABLE}).get("kvs")
        return {"type": "ok", "value": json.loads(b64decode(found[0]["value"])) if found else None}
    if f in ("write", "add"):
        call("kv/put", {"key": encode(value if f == "add" else key), "value": encode(value)})
        return {"type": "ok"}
    old, new = value
    test = {"target": "VERSION", "version": "0"} if old is None else {"target": "VALUE", "value": encode(old)}
    put = {"request_put": {"key": encode(key), "value": encode(new)}}
    result = call("kv/txn", {"compare": [{"key": encode(key), **test}], "success": [put]})
    return {"type": "ok" if result.get("succeeded") else "fail"}


for line in sys.stdin:
    try:
        response = execute(**json.loads(line))
    except (OSError, HTTPException) as error:
        response = {"type": "info", "error": str(error)}
    print(json.dumps(response), flush=True)
