"""A Redis client for the workloads `set` and `register`. redis-py asks the sentinels for the primary."""

import json
import os
import sys
from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

SERVERS = os.environ["SERVERS"].split(",")
SENTINELS = [(it.split(":")[0], int(it.split(":")[1])) for it in os.environ["SENTINELS"].split(",")]
# By default redis-py retries, which could run a write twice.
OPTIONS: dict[str, Any] = {"socket_timeout": 1, "socket_connect_timeout": 1, "retry": Retry(NoBackoff(), 0)}
CAS = (
    "if (redis.call('get', KEYS[1]) or 'null') == ARGV[1] then return redis.call('set', KEYS[1], ARGV[2]) end"
)

cluster: Any = redis.Sentinel(SENTINELS, sentinel_kwargs=OPTIONS, **OPTIONS)
primary = cluster.master_for("main")


def status() -> dict[str, Any]:
    host, port = cluster.discover_master("main")
    # A failover needs sentinels that have discovered each other and the replicas.
    healthy = all(
        len(sentinel.sentinel_sentinels("main")) == len(SENTINELS) - 1
        and [it["master-link-status"] for it in sentinel.sentinel_slaves("main")].count("ok")
        == len(SERVERS) - 1
        for sentinel in cluster.sentinels
    )
    return {"type": "ok", "healthy": healthy, "primaries": [f"servers-{SERVERS.index(f'{host}:{port}')}"]}


def execute(f: str, key: int | None = None, value: Any = None) -> dict[str, Any]:
    if f == "status":
        return status()
    if f == "read" and key is None:
        return {"type": "ok", "value": sorted(map(int, primary.smembers("set")))}
    if f == "read":
        return {"type": "ok", "value": json.loads(primary.get(key) or "null")}
    if f == "add":
        primary.sadd("set", value)
    elif f == "write":
        primary.set(key, value)
    elif not primary.eval(CAS, 1, key, *map(json.dumps, value)):
        return {"type": "fail", "error": "another value"}
    return {"type": "ok"}


for line in sys.stdin:
    try:
        response = execute(**json.loads(line))
    except redis.RedisError as error:
        response = {"type": "info", "error": str(error)}
    print(json.dumps(response), flush=True)
