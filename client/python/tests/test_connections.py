"""One address that leads to several nodes, silent streams, and grpcio's defaults."""

import contextlib
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from fake_node import error, hang
from routing_support import Relay, eventually
from test_streams import CHANGES, pair, record

from understudy_client import Change, Client, Cursor, _channels, _streams
from understudy_client._generated.objects_pb2 import WatchResponse


@pytest.fixture
def balancer(node):
    with contextlib.closing(Relay(node.address)) as relay:
        yield relay


@pytest.mark.parametrize("failure", [error("PEER_UNREACHABLE"), error("NO_LEASE"), hang])
def test_a_client_leaves_a_bad_node_behind_a_balancer(node, other_node, balancer, connect, failure):
    shop = connect(balancer.address, attempt_timeout=1, direct_routing=False).namespace("shop")
    shop.get("k")
    node.default, balancer.target = failure, other_node.address
    assert shop.add("k", 1) == 1


def test_a_client_leaves_the_first_address_of_a_name(node, other_node, connect, monkeypatch):
    target = f"ipv4:{node.address},{other_node.address}"
    for api in (grpc, grpc.aio):
        monkeypatch.setattr(
            api, "insecure_channel", lambda _, options, create=api.insecure_channel: create(target, options)
        )
    monkeypatch.setattr(_channels, "RETIREMENT_PAUSE", 0)
    node.default = error("PEER_UNREACHABLE")
    assert connect("nodes.invalid:1").namespace("shop").add("k", 1) == 1


@pytest.mark.parametrize(("reason", "connections"), [("NO_PRIMARY", 2), ("OVERLOADED", 1)])
def test_repeated_failures_open_few_connections(node, balancer, connect, monkeypatch, reason, connections):
    monkeypatch.setattr(_channels, "monotonic", lambda: 0.0)
    shop = connect(balancer.address, direct_routing=False).namespace("shop")
    for _ in range(5):
        node.script.extend([error(reason)] * 2)
        shop.add("k", 1)
    assert balancer.connections == connections


def test_a_retired_connection_finishes_its_calls(node, balancer):
    resume = threading.Event()
    node.script.extend([lambda context, run: resume.wait(60) and run(), error("NO_LEASE")])
    client = Client(balancer.address, timeout=60, attempt_timeout=60, direct_routing=False)
    with client, ThreadPoolExecutor() as threads:
        slow = threads.submit(client.namespace("shop").add, "k", 1)
        eventually(lambda: node.requests)
        client.namespace("shop").add("k", 1)
        resume.set()
        assert (slow.result(), len(node.requests), balancer.connections) == (1, 3, 2)


@pytest.mark.parametrize("method", ["watch", "follow"])
def test_a_silent_stream_is_opened_again(node, connect, monkeypatch, method):
    monkeypatch.setattr(_streams, "SILENCE_SECONDS", 0)
    change = WatchResponse(change={"pair": pair(1, 5), "changes": CHANGES})
    node.script.append([WatchResponse(progress={}), hang] if method == "watch" else hang)
    node.default = [change if method == "watch" else record(1, 5), hang]
    shop = connect(node.address, attempt_timeout=0.3).namespace("shop")
    assert isinstance(next(getattr(shop, method)(cursor=Cursor.parse("7/0:1.1"))), Change)


@pytest.mark.parametrize("variable", ["grpc_proxy", "https_proxy", "http_proxy", "GRPC_ADDRESS_HTTP_PROXY"])
def test_proxy_variables_are_ignored(node, connect, monkeypatch, variable):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        proxy = f"127.0.0.1:{unused.getsockname()[1]}"
        monkeypatch.setenv(variable, proxy if variable.isupper() else f"http://{proxy}")
        monkeypatch.setenv("GRPC_ADDRESS_HTTP_PROXY_ENABLED_ADDRESSES", "127.0.0.0/8")
        monkeypatch.setenv("no_grpc_proxy", "other.invalid")
        assert connect(node.address, timeout=10).namespace("shop").add("k", 1) == 1
