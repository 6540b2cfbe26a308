"""An Understudy client for the workloads `set` and `register`. The library's retries never repeat a write."""

import json
import os
import subprocess
import sys
from typing import Any

from understudy_client import Client, NotApplied, OutcomeUnknown

NODES = os.environ["NODES"].split(",")
# Each client stays with one node, so that a partitioned primary still gets requests.
NODE = NODES[int(os.environ["INDEX"]) % len(NODES)]
store = Client([NODE], timeout=3, direct_routing=False).namespace("test")


def cluster(table: str) -> Any:
    addresses = [it.split(":") for it in os.environ["MANAGERS"].split(",")]
    managers = ",".join(f"{host}:{int(port) + 1}" for host, port in addresses)
    command = ["understudy", "cluster", table, "-n", "test", "-o", "json", "-e", managers]
    return json.loads(subprocess.check_output(command, timeout=2))[table]


def status() -> dict[str, Any]:
    [shard] = cluster("shards")
    primaries = [node["name"] for node in cluster("nodes") if node["id"] == shard["primary"]]
    copies = len(primaries) + len(shard["secondaries"])
    is_healthy = copies == len(NODES) and not shard["without_primary"]
    return {"type": "ok", "healthy": is_healthy, "primaries": primaries}


def execute(f: str, key: int | None = None, value: Any = None) -> dict[str, Any]:
    if f == "status":
        return status()
    if f == "read" and key is None:
        return {"type": "ok", "value": [int(it.key) for it in store.scan("")]}
    if f == "read":
        found = store.get(str(key))
        return {"type": "ok", "value": int(found.value) if found and found.value else None}
    if f == "cas":
        old, new = value
        write = store.transaction().put(str(key), str(new))
        write = write.if_absent(str(key)) if old is None else write.if_value(str(key), str(old))
        return {"type": "ok" if write.commit().applied else "fail"}
    store.put(str(value if f == "add" else key), str(value))
    return {"type": "ok"}


for line in sys.stdin:
    try:
        response = execute(**json.loads(line))
    except NotApplied as error:
        response = {"type": "fail", "error": str(error)}
    except (OutcomeUnknown, subprocess.SubprocessError) as error:
        response = {"type": "info", "error": str(error)}
    print(json.dumps(response), flush=True)
