"""Creating and deleting namespaces."""

import contextlib
import json

import pytest
from fake_node import FakeNode, error, lose_response

from understudy_client import OutcomeUnknown, Refused


def test_a_namespace_is_created_and_deleted_through_the_nodes(cluster, connect, key):
    client, name = connect(cluster.nodes), key[1:-1]
    options = {"mode": "in_sync", "shards": 2, "copies": 2, "min_in_sync": 1, "transactions": True}
    client.create_namespace(name, **options).transaction().put("a", "v").put("z", "v").commit()
    assert client.create_namespace(name, **options, if_not_exists=True).count() == 2
    shards = json.loads(cluster.command("cluster", "shards", "--namespace", name, "-o", "json"))
    assert len(shards["shards"]) == 2
    for other in [options, {"if_not_exists": True}]:
        with pytest.raises(Refused, match="ALREADY_EXISTS"):
            client.create_namespace(name, **other)
    assert [client.delete_namespace(name, if_exists=True) for _ in range(2)] == [True, False]
    with pytest.raises(Refused, match="NOT_FOUND"):
        client.delete_namespace(name)


def test_lost_responses_have_one_effect(cluster, connect, wait, key):
    name = key[1:-1]
    with contextlib.closing(FakeNode(cluster.manager.removeprefix("http://"))) as manager:
        client = connect(manager.address, direct_routing=False)
        manager.script.extend([lose_response, error("UNAUTHENTICATED")])
        with pytest.raises(OutcomeUnknown) as raised:
            client.create_namespace(name, shards=1)
        assert wait(raised.value.retry()) is not None
        manager.script.append(lose_response)
        with pytest.raises(Refused, match="ALREADY_EXISTS"):
            client.create_namespace(name, shards=1)
        manager.script.append(lose_response)
        assert client.delete_namespace(name)


def test_a_node_passes_the_commands_on_to_the_managers(cluster, connect, key):
    client, name = connect(cluster.nodes, direct_routing=False), key[1:-1]
    client.create_namespace(name, shards=1).put("k", "v")
    with pytest.raises(Refused, match="ALREADY_EXISTS"):
        client.create_namespace(name, shards=1)
    assert client.delete_namespace(name)
    assert not client.delete_namespace(name, if_exists=True)


def test_a_creation_waits_for_the_primaries(node, connect, wait):
    node.primaries = [(1, ""), (0, "")]
    with pytest.raises(OutcomeUnknown, match="was created") as raised:
        connect(node.address, timeout=2).create_namespace("shop")
    node.primaries = [(1, ""), (2, "")]
    assert wait(raised.value.retry()) is not None
    assert len(node.requests) == 1


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"mode": "sync"}, ValueError), ({"shards": 0}, ValueError), ({"copies": "3"}, TypeError)],
)
def test_bad_settings_are_not_sent(node, connect, options, expected):
    with pytest.raises(expected):
        connect(node.address).create_namespace("shop", **options)
    assert not node.requests
