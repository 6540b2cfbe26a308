"""Makes calls with the Python library. __main__.py describes the protocol."""

import json
import sys
import threading

from understudy_client import Change, Client, Gap, Reset, apply_event

output = threading.Lock()
namespaces = {}
locks = {}


def send(**message):
    with output:
        print(json.dumps(message), flush=True)


def call(number, namespace, name, key, other="", idempotency_key=None):
    match name:
        case "put":
            return namespace.put(key, "x").applied
        case "get":
            return len(namespace.get(key).value)
        case "add":
            return namespace.add(key, 1, idempotency_key=other)
        case "transfer":
            transfer = namespace.transaction().add(key, -1).add(other, 1)
            return str(transfer.commit(idempotency_key=idempotency_key).position)
        case "read":
            return [found.value if found else 0 for found in namespace.get_many(key.split())]
        case "scan":
            return [found.key.decode() for found in namespace.scan(key)]
        case "count":
            return namespace.count(key)
        case "modify":
            return namespace.modify(key, lambda found: found.value + b"x").applied
        case "lock":
            lock = locks[other] = namespace.lock(key, ttl=6)
            lock.acquire()
            return list(lock.token)
        case "release":
            return locks.pop(key).release()
        case "watch" | "follow":
            for event in getattr(namespace, name)(prefix=key, progress=True):
                changes = event.objects if isinstance(event, Change) else ()
                send(id=number, keys=[it.key.decode() for it in changes], gap=isinstance(event, Gap))
        case "mirror":
            copy = {}
            for event in namespace.mirror(key):
                apply_event(copy, event)
                send(id=number, keys=[it.decode() for it in copy], gap=isinstance(event, Reset))
    raise ValueError(f"{name} is unknown, or has ended")


def respond(number, *arguments):
    try:
        send(id=number, result=call(number, *arguments))
    except Exception as error:
        send(id=number, error=f"{getattr(error, 'reason', '')} {error!r}")


for line in sys.stdin:
    number, client, *arguments = json.loads(line)
    if client not in namespaces:
        namespaces[client] = Client(sys.argv[1].split(",")).namespace(sys.argv[2])
    threading.Thread(target=respond, args=(number, namespaces[client], *arguments), daemon=True).start()
