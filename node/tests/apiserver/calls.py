"""Checks ordinary calls, with and without the API server's watch cache."""

from itertools import islice

from api import Api, item, items, name_of, version_of, versions
from checks import require, require_equal, wait_for
from control_plane import KINDS, UNCACHED, start_controller

PAGE = 25


def check_basics(api: Api) -> None:
    namespace = api.create_namespace("basics")
    for kind in KINDS:
        path, one = f"{namespace}/{kind}", f"{namespace}/{kind}/one"
        created = api.call("POST", path, item("one"))
        require_equal(api.get(one), created, one)
        require_equal(api.status("POST", path, item("one")), 409, "creating an object twice")
        patched = api.call("PATCH", one, item("one", b"patched"))
        require(version_of(patched) > version_of(created), "a patch did not raise the resource version")
        require_equal(api.get(path)["items"][0]["data"], patched["data"], "a list right after a patch")
        require_equal(api.status("PUT", one, created), 409, "an update of a stale version")
        stale = {"preconditions": {"resourceVersion": str(version_of(created))}}
        require_equal(api.status("DELETE", one, stale), 409, "a deletion of a stale version")
        api.call("PUT", one, patched | {"data": created["data"]})
        require_equal(api.get(one)["data"], created["data"], "an updated object")
        api.call("DELETE", one)
        require_equal(api.status("GET", one), 404, "reading a deleted object")


def check_lists(api: Api) -> None:
    """All pages of a list show the state at its first page."""
    namespace = api.create_namespace("lists")
    for kind in KINDS:
        path = f"{namespace}/{kind}"
        created = api.create_all(path, items(4 * PAGE + 1))
        first = page = api.get(f"{path}?limit={PAGE}")
        api.call("DELETE", f"{path}/{name_of(created[-1])}")
        api.call("PATCH", f"{path}/{name_of(created[-2])}", {"metadata": {"labels": {"patched": "yes"}}})
        api.call("POST", path, item("later"))
        listed = list(page["items"])
        while token := page["metadata"].get("continue"):
            remaining = page["metadata"]["remainingItemCount"]
            require_equal(remaining, len(created) - len(listed), f"the remaining {kind}")
            page = api.get(f"{path}?limit={PAGE}&continue={token}")
            listed += page["items"]
        require_equal(versions(listed), versions(created), f"the pages of {kind}")
        exact = api.get(f"{path}?resourceVersion={version_of(first)}&resourceVersionMatch=Exact")
        require_equal(versions(exact["items"]), versions(created), f"{kind} at an older version")
        selected = api.get(f"{path}?labelSelector=patched&limit=2")["items"]
        require_equal(list(map(name_of, selected)), [name_of(created[-2])], f"{kind} with a label")


def check_watches(api: Api) -> None:
    namespace = api.create_namespace("watches")
    for kind in KINDS:
        path = f"{namespace}/{kind}"
        start = version_of(api.get(path))
        with api.watch(path, start) as events:
            created = api.call("POST", path, item("one"))
            patched = api.call("PATCH", f"{path}/one", item("one", b"patched"))
            api.call("DELETE", f"{path}/one")
            live = list(islice(events, 3))
        require_equal(live[:2], [("ADDED", created), ("MODIFIED", patched)], f"the events of {kind}")
        change, deleted = live[2]
        require_equal((change, deleted["data"]), ("DELETED", patched["data"]), "the event of a deletion")
        with api.watch(path, version_of(created)) as events:
            require_equal(list(islice(events, 2)), live[1:], f"a resumed watch of {kind}")


def check_event_expiry(api: Api) -> None:
    """The API server attaches Events to leases, and relies on the store to delete them."""
    path = f"{api.create_namespace('events')}/events"
    body = {"metadata": {"name": "one"}, "involvedObject": {"namespace": "events"}}
    created = api.call("POST", path, body)
    require_equal(api.get(f"{path}/one"), created, "a new Event")
    with api.watch(path, version_of(created)) as events:
        require_equal(next(events)[0], "DELETED", "the next change of an Event")
    require_equal(api.status("GET", f"{path}/one"), 404, "reading an expired Event")


def check_namespace_deletion(api: Api, objects: int) -> None:
    namespace = api.create_namespace("deleted")
    path = f"{namespace}/{UNCACHED}"
    api.create_all(path, items(objects))
    require_equal(len(api.get(path)["items"]), objects, "the number of objects")
    controller = start_controller("namespace")
    api.call("DELETE", namespace)
    wait_for("the deletion of a namespace", lambda: api.status("GET", namespace) == 404)
    controller.kill()
    require_equal(api.get(path)["items"], [], "the objects of a deleted namespace")
