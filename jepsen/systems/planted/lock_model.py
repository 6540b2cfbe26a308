"""The model of a lock that only its holder can release. The state is the holder."""

import json
import sys

for line in sys.stdin:
    op = json.loads(line)
    before, after = (None, op["value"]) if op["f"] == "acquire" else (op["value"], None)
    print(json.dumps([after] if op["state"] == before else []), flush=True)
