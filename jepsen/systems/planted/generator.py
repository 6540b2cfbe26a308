"""The generator of the workload `custom`. OBJECT selects the functions, and so the model."""

import itertools
import json
import os
import random
from typing import Any

INDEX = int(os.environ["INDEX"])
# So many keys that no read meets a write by chance.
KEYS = 1_000_000_000


def requests(number: int) -> list[dict[str, Any]]:
    written, read = str(random.randrange(KEYS)), str(random.randrange(KEYS))
    by_object: dict[str, list[dict[str, Any]]] = {
        "kv": [{"f": "put", "key": written, "value": str(number)}, {"f": "get", "key": read}],
        "queue": [{"f": "enqueue", "value": number}, {"f": "dequeue"}],
        "lock": [{"f": "acquire", "value": INDEX}, {"f": "release", "value": INDEX}],
        "set-full": [{"f": "add", "value": number}, {"f": "read"}],
    }
    return by_object[os.environ["OBJECT"]]


random.seed(os.environ["SEED"])
for number in itertools.count(INDEX, int(os.environ["CLIENTS"]) + 1):
    for request in requests(number):
        print(json.dumps(request))
