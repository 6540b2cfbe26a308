"""Direct routing in a real cluster. The nodes' metrics show where requests arrive."""

import http.client
import json
import os
import re
import signal
from contextlib import closing

import grpc
from routing_support import eventually

from understudy_client import AsyncClient, Client, _routes
from understudy_client._effects import READ
from understudy_client._generated.objects_pb2 import ReadRequest

KEYS = [f"k{number}" for number in range(12)]


def requests_at(member):
    with closing(http.client.HTTPConnection(member["admin"].removeprefix("http://"), timeout=60)) as admin:
        admin.request("GET", "/metrics")
        metrics = admin.getresponse().read().decode()
    return sum(map(int, re.findall(r'understudy_requests_total{.*namespace="routed".*} (\d+)', metrics)))


def read_at(address, key):
    """Reads a key without the library. The result is None if the node cannot serve the read."""
    with grpc.insecure_channel(address) as channel:
        request = ReadRequest(namespace="routed", keys=[key.encode()]).SerializeToString()
        try:
            return READ.response.FromString(channel.unary_unary(READ.path)(request, timeout=10))
        except grpc.RpcError:
            return None


def test_requests_go_to_the_primaries_after_a_new_shard_count_and_a_failover(new_cluster, wait, monkeypatch):
    cluster = new_cluster
    monkeypatch.setattr(_routes, "PAUSE_FIRST", 0.05)
    cluster.command("cluster", "wait", "--nodes", "3")
    names = {
        it["name"]: it["id"] for it in json.loads(cluster.command("cluster", "nodes", "-o", "json"))["nodes"]
    }
    members = {names[member["name"]]: member for member in cluster.members}
    clients = [wait(kind(cluster.nodes[0], timeout=60)) for kind in (Client, AsyncClient)]
    counts = {}

    def add(routed, key):
        counts[key] = counts.get(key, 0) + 1
        assert routed.add(key, 1) == routed.get(key).value == counts[key]

    def is_direct():
        reads = {key: read_at(cluster.nodes[0], key) for key in KEYS}
        if None in reads.values():
            return False
        missed = 0
        for node in {read.node for read in reads.values()}:
            keys = [key for key in KEYS if reads[key].node == node]
            before = requests_at(members[node])
            for client in clients:
                for key in keys:
                    add(client.namespace("routed"), key)
            missed += requests_at(members[node]) != before + 2 * len(clients) * len(keys)
        return not missed

    def is_empty_at(address):
        read = read_at(address, KEYS[0])
        return read is not None and not read.objects[0].HasField("object")

    with closing(clients[0]), closing(clients[1]):
        for shards in ("2", "5"):
            if counts:
                cluster.command("namespace", "delete", "routed")
                counts.clear()
            cluster.command("namespace", "create", "routed", "--mode", "in_sync", "--shards", shards)
            eventually(lambda: all(map(is_empty_at, cluster.nodes)))
            eventually(is_direct)
        # The first node is the only endpoint.
        primaries = [members[read.node] for key in KEYS if (read := read_at(cluster.nodes[0], key))]
        victim = next(member for member in primaries if member is not cluster.members[0])
        os.kill(victim["pid"], signal.SIGKILL)
        for client in clients:
            for key in KEYS:
                add(client.namespace("routed"), key)
        cluster.command("cluster", "wait", "--nodes", "3")
        eventually(is_direct)
