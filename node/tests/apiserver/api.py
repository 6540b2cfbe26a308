"""A small client of the Kubernetes API. It never retries, so that the checks see every error."""

import base64
import http.client
import json
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

from checks import TIMEOUT_S, require, require_equal

Object = dict[str, Any]
HOST, PORT = "127.0.0.1", 6443


class Api:
    def __init__(self, ca: str, token: str) -> None:
        self._tls = ssl.create_default_context(cafile=ca)
        self._token = token

    @contextmanager
    def _send(self, method: str, path: str, body: object = None) -> Iterator[http.client.HTTPResponse]:
        content = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content}
        with closing(http.client.HTTPSConnection(HOST, PORT, timeout=TIMEOUT_S, context=self._tls)) as server:
            server.request(method, path, None if body is None else json.dumps(body), headers)
            yield server.getresponse()

    def request(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        with self._send(method, path, body) as response:
            return response.status, response.read().decode()

    def status(self, method: str, path: str, body: object = None) -> int:
        return self.request(method, path, body)[0]

    def call(self, method: str, path: str, body: object = None) -> Object:
        """Makes a request that has to succeed."""
        status, text = self.request(method, path, body)
        require(status < 300, f"{method} {path}: {status} {text:.500}")
        result: Object = json.loads(text)
        return result

    def get(self, path: str) -> Object:
        return self.call("GET", path)

    def create_all(self, path: str, objects: list[Object]) -> list[Object]:
        with ThreadPoolExecutor(4) as pool:
            return list(pool.map(lambda body: self.call("POST", path, body), objects))

    def create_namespace(self, name: str) -> str:
        """Returns the path of the new namespace."""
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        return f"/api/v1/namespaces/{name}"

    @contextmanager
    def watch(self, path: str, after: int) -> Iterator[Iterator[tuple[str, Object]]]:
        """Opens a watch, and provides the type and the object of each event."""
        with self._send("GET", f"{path}?watch=true&resourceVersion={after}") as response:
            require_equal(response.status, 200, f"the status of a watch of {path}")
            yield ((event["type"], event["object"]) for event in map(json.loads, response))

    def require_expired(self, path: str, after: int) -> None:
        """Checks that a watch gets the error upon which Kubernetes' clients list again."""
        with self.watch(path, after) as events:
            kind, status = next(events)
        require_equal((kind, status.get("code")), ("ERROR", 410), f"a watch of {path} after {after}")


def item(name: str, value: bytes = b"value") -> Object:
    """Returns a body that is valid both as a ConfigMap and as a Secret."""
    return {"metadata": {"name": name}, "data": {"key": base64.b64encode(value).decode()}}


def items(count: int) -> list[Object]:
    """Returns bodies in the order of their names."""
    return [item(f"item-{number:07}") for number in range(count)]


def name_of(found: Object) -> str:
    return str(found["metadata"]["name"])


def version_of(found: Object) -> int:
    return int(found["metadata"]["resourceVersion"])


def versions(objects: list[Object]) -> list[tuple[str, int]]:
    return [(name_of(found), version_of(found)) for found in objects]


def contents(objects: list[Object]) -> list[tuple[str, str, object]]:
    """Returns the parts of the objects that have to survive a move to another store."""
    return [(name_of(found), found["metadata"]["uid"], found["data"]) for found in objects]
