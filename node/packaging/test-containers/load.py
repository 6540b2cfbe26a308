"""Writes through the clients' Service, and checks that each acknowledged write ran exactly once.

Each request adds 1 to a counter of its own. A lost write leaves no counter, and a repeated one leaves 2.
"""

import http.client
import json
import secrets
import ssl
import threading
from contextlib import closing
from functools import partial

from process import require, run, wait_for

SERVICE = "understudy.understudy.svc"
PAUSE_S = 0.05
# With 1 MB of ballast and this rate, a rebuild outlasts several probes.
FULL_COPY_BYTES_PER_SECOND = 200_000
# This many requests are sent again at the end, when all volumes have been replaced.
REPEATED = 20


class Load:
    def __init__(self, mode: str) -> None:
        """Creates a namespace that is named after its mode, and starts writing."""
        self.namespace = mode
        self.acknowledged = 0
        self._tls = ssl.create_default_context(cafile="certs/ca.crt")
        self._tls.load_cert_chain("certs/alice.crt", "certs/alice.key")
        run("understudy", "namespace", "create", mode, "--mode", mode, "--shards=2", "--log-bytes=262144")
        self._ballast = {f"ballast/{index}": secrets.token_hex(25_000) for index in range(20)}
        lines = [json.dumps({"key": key, "value": value}) for key, value in self._ballast.items()]
        run("understudy", "import", "-n", mode, stdin="\n".join(lines))
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)
        self._thread.start()

    def _write(self) -> None:
        while not self._stopped.wait(PAUSE_S):
            wait_for(f"a write to {self.namespace}", partial(self._attempt, self.acknowledged))
            self.acknowledged += 1

    def _attempt(self, index: int) -> bool:
        body = json.dumps({"ops": [{"op": "add", "key": f"counter/{index}", "delta": 1}]})
        headers = {"Content-Type": "application/json", "Idempotency-Key": f"{self.namespace}-{index}"}
        try:
            with closing(http.client.HTTPSConnection(SERVICE, 7420, timeout=5, context=self._tls)) as node:
                node.request("POST", f"/v1/{self.namespace}/transactions?deadline_ms=3000", body, headers)
                response = node.getresponse()
                text = response.read().decode()
        except (OSError, http.client.HTTPException):
            return False
        require(response.status in (200, 429) or response.status >= 500, f"{response.status}: {text}")
        return response.status == 200

    def wait_for_progress(self) -> None:
        before = self.acknowledged
        wait_for(f"writes to {self.namespace}", lambda: self.acknowledged >= before + REPEATED)

    def stop_and_check(self) -> None:
        self._stopped.set()
        self._thread.join()
        for index in range(REPEATED):
            wait_for("a repeated write", partial(self._attempt, index))
        objects = map(json.loads, run("understudy", "export", "-n", self.namespace).splitlines())
        found = {it["key"]: it["value"] for it in objects}
        expected = self._ballast | {f"counter/{index}": {"counter": 1} for index in range(self.acknowledged)}
        wrong = sorted(key for key in found | expected if found.get(key) != expected.get(key))
        examples = [f"{key} is {found.get(key)!s:.40}" for key in wrong[:10]]
        require(not wrong, f"{len(wrong)} objects of {self.namespace} are wrong: {examples}")
        run("understudy", "cluster", "verify", "-n", self.namespace)
