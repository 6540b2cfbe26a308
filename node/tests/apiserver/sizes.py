"""Checks large objects, and a large total of one kind."""

import random

from api import Api, Object, contents, item
from checks import require, require_equal, wait_for
from control_plane import ControlPlane

KIB = 1024
# Kubernetes' own limit. The stored object is larger, because it includes metadata.
SECRET_BYTES_MAX = 1024 * KIB
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"


def largest_secret(name: str) -> Object:
    return item(name, random.Random(name).randbytes(SECRET_BYTES_MAX))


def check_large_objects(api: Api) -> None:
    namespace = api.create_namespace("sizes")
    check_secret(api, f"{namespace}/secrets")
    check_managed_fields(api, f"{namespace}/configmaps")
    check_custom_resources(api)


def check_secret(api: Api, path: str) -> None:
    api.call("POST", path, largest_secret("large"))
    data = largest_secret("other")["data"]
    api.call("PATCH", f"{path}/large", {"data": data})
    require_equal(api.get(f"{path}/large")["data"], data, "a large Secret")
    api.call("DELETE", f"{path}/large")


def check_managed_fields(api: Api, path: str) -> None:
    """`managedFields` repeats every key. The API server retries without it only on etcd's exact error."""
    data = {f"{number:0220}": "" for number in range(4000)}
    api.call("POST", path, {"metadata": {"name": "keys"}, "data": data})
    stored = api.get(f"{path}/keys")
    require_equal(stored["data"], data, "a ConfigMap with many keys")
    require("managedFields" not in stored["metadata"], "the store accepted more than 1.5 MiB")


def check_custom_resources(api: Api) -> None:
    schema = {"type": "object", "description": "d" * 1400 * KIB, "properties": {"text": {"type": "string"}}}
    spec = {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "notes", "kind": "Note"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
    }
    api.call("POST", DEFINITIONS, {"metadata": {"name": "notes.example.com"}, "spec": spec})
    path = "/apis/example.com/v1/notes"
    wait_for("a large definition to be served", lambda: api.status("GET", path) == 200)
    note = {"apiVersion": "example.com/v1", "kind": "Note", "metadata": {"name": "one"}}
    _, error = api.request("POST", path, note | {"text": "t" * 1600 * KIB})
    require('"etcdserver: request is too large"' in error, f"an oversized object: {error:.300}")
    created = api.call("POST", path, note | {"text": "t" * 1400 * KIB})
    require_equal(api.get(path)["items"], [created], "a large custom resource")
    api.call("DELETE", f"{DEFINITIONS}/notes.example.com")


def check_restart(plane: ControlPlane) -> None:
    """A starting API server requests up to 10,000 Secrets at once, whatever their size."""
    path = f"{plane.api.create_namespace('restart')}/secrets"
    created = plane.api.create_all(path, [largest_secret(f"large-{number:02}") for number in range(70)])
    plane.server.restart()
    require_equal(contents(plane.api.get(path)["items"]), contents(created), "the Secrets after a restart")
