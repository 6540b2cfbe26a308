"""Direct routing and its fallback, against scripted nodes. `node` is the endpoint."""

import contextlib
import socket
import subprocess
import sys
import threading

import pytest
from fake_node import CLUSTER_ID, FakeNode, error, hang, lose_response
from routing_support import advertise, eventually

import understudy_client as understudy
from understudy_client import _routes, _routing
from understudy_client._generated.objects_pb2 import ReadResponse

DENIED = error("PERMISSION_DENIED", "PERMISSION_DENIED")
FORK_DURING_PROBE = """
import os, sys, threading
from understudy_client import Client, _routing

_routing.BACKGROUND_TIMEOUT = 600
shop = Client(sys.argv[1], timeout=30).namespace("shop")
while shop.add("k", 1) and shop.get("k") is None:
    pass
assert any(thread.name == "understudy" for thread in threading.enumerate())
if (child := os.fork()) == 0:
    os._exit(shop.add("k", 1) - 1)
assert not any(thread.name == "understudy" for thread in threading.enumerate())
assert os.waitpid(child, 0)[1] == 0
"""


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(_routes, "PAUSE_FIRST", 0.01)


@pytest.fixture
def primary(node, other_node):
    advertise(node, other_node)
    return other_node


@pytest.fixture
def shop(node, connect):
    return connect(node.address).namespace("shop")


def reach(shop, primary):
    primary.requests.clear()
    eventually(lambda: shop.add("k", 1) and primary.requests)


@contextlib.contextmanager
def unreachable(kind):
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(socket.socket())
        server.bind(("127.0.0.1", 0))
        if kind != "refuses":
            server.listen(0)
        if kind == "drops":
            # Linux drops the packets of new connections while the queue of the listener is full.
            stack.enter_context(socket.create_connection(server.getsockname()))
        yield "unix:nothing" if kind == "malformed" else f"127.0.0.1:{server.getsockname()[1]}"


def test_a_direct_request_names_the_cluster_and_may_be_forwarded(node, primary, shop):
    reach(shop, primary)
    node.requests.clear()
    shop.get("k")
    shop.transaction().if_absent("k").commit()
    assert (len(primary.requests), node.requests) == (3, [])
    assert not any(request.HasField("shard") or request.refuse_forwarding for request in primary.requests)
    assert {headers["understudy-cluster-id"] for headers in primary.headers} == {CLUSTER_ID}


def test_direct_routing_can_be_turned_off(node, primary, connect):
    shop = connect(node.address, direct_routing=False).namespace("shop")
    for _ in range(20):
        shop.add("k", 1)
    assert (node.lookups, primary.probes, primary.requests) == (0, [], [])


@pytest.mark.parametrize("kind", ["refuses", "drops", "is silent", "malformed"])
def test_an_unreachable_primary_leaves_a_refusal_definite(node, shop, monkeypatch, kind):
    monkeypatch.setattr(_routing, "BACKGROUND_TIMEOUT", 0.1)
    with unreachable(kind) as address:
        node.primaries = [(1, address)]

        def refused_until_probed():
            assert shop.add("k", 1) == 1
            node.script.append(DENIED)
            with pytest.raises(understudy.Refused):
                shop.add("k", 1)
            return node.lookups > 8

        eventually(refused_until_probed)


def test_no_call_waits_for_a_probe(node, primary, shop, monkeypatch):
    for module in (_routes, _routing):
        monkeypatch.setattr(module, "BACKGROUND_TIMEOUT", 600)
    resume = threading.Event()
    primary.on_probe = lambda context, run: resume.wait(60) and run()
    eventually(lambda: shop.add("k", 1) and primary.probes)
    assert shop.add("k", 1) == 1
    assert (len(primary.probes), primary.requests) == (1, [])
    resume.set()
    reach(shop, primary)


@pytest.mark.parametrize(
    "ids",
    [
        {"understudy-cluster-id": "00000000-0000-4000-8000-000000000000", "understudy-member-id": "node-1"},
        {"understudy-cluster-id": CLUSTER_ID, "understudy-member-id": "manager-1"},
        {},
    ],
)
def test_another_server_at_the_address_gets_no_request(primary, shop, ids):
    primary.ids = ids
    eventually(lambda: shop.add("k", 1) and len(primary.probes) > 2)
    assert primary.requests == []


@pytest.mark.parametrize(
    ("step", "expected"),
    [(error("NO_LEASE"), understudy.Refused), (lose_response, understudy.OutcomeUnknown)],
)
def test_a_failed_direct_attempt_counts_and_is_retried_at_the_endpoint(node, primary, shop, step, expected):
    reach(shop, primary)
    primary.script.append(step)
    node.script.append(DENIED)
    with pytest.raises(expected):
        shop.add("k", 1)
    assert node.requests[-1].request_id == primary.requests[-1].request_id
    reach(shop, primary)


def test_a_frozen_primary_leaves_time_for_the_endpoint(node, primary, connect):
    client = connect(node.address)
    reach(client.namespace("shop"), primary)
    primary.default = hang
    assert client.namespace("shop", timeout=2).add("k", 1) == 1
    assert node.requests[-1].request_id == primary.requests[-1].request_id


def test_a_stalled_request_sends_later_ones_to_the_endpoint(node, primary, monkeypatch):
    with understudy.Client(node.address, timeout=120, attempt_timeout=60) as client:
        shop, resume = client.namespace("shop"), threading.Event()
        reach(shop, primary)
        monkeypatch.setattr(_routes, "STALL_MAX", 0)
        primary.default = primary.on_probe = lambda context, run: resume.wait(60) and run()
        stalled = threading.Thread(target=shop.get, args=("k",))
        stalled.start()
        eventually(lambda: len(primary.requests) == 2)
        assert shop.add("k", 1) == 1
        assert len(primary.requests) == 2
        resume.set()
        stalled.join()


def test_a_closed_connection_gets_no_attempt(node, primary, shop):
    reach(shop, primary)
    primary.close()
    # Counts always use the endpoint. These calls let gRPC notice the end of the connection.
    for _ in range(10):
        node.script.append(DENIED)
        with pytest.raises(understudy.Refused):
            shop.count()
    node.script.append(DENIED)
    with pytest.raises(understudy.Refused):
        shop.add("k", 1)
    with contextlib.closing(FakeNode()) as moved:
        advertise(node, moved)
        reach(shop, moved)


def test_a_fork_ends_a_running_probe(node, primary):
    def read_until_probed(context, run):
        is_read = hasattr(node.requests[-1], "keys")
        found = ReadResponse(objects=[{"object": {"key": b"k"}}])
        return found.SerializeToString() if is_read and primary.probes else run()

    primary.on_probe, node.default = hang, read_until_probed
    subprocess.run([sys.executable, "-c", FORK_DURING_PROBE, node.address], check=True, timeout=60)


def test_the_number_of_cached_routes_is_limited():
    routes = _routes.Routes()
    first = routes.route("first")
    for number in range(_routes.NAMESPACES_MAX):
        assert routes.route(str(number)) is routes.route(str(number))
    assert routes.route("first") is not first
