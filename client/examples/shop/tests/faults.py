"""Moves primaries to a node, signals the node's process, and waits for the cluster to recover."""

import os
import re

from shopper import wait_until
from store import NAMESPACES


class Node:
    def __init__(self, cluster, member):
        self._cluster, self._first_pid, self.name = cluster, member["pid"], member["name"]
        self.id = self._state()["id"]

    def _state(self):
        return next(node for node in self._cluster.command("cluster nodes")["nodes"] if node["name"] == self.name)

    @property
    def pid(self):
        restarts = re.findall(rf"{self.name} is started again, process (\d+)\n", self._cluster.log.read_text())
        return int(restarts[-1]) if restarts else self._first_pid

    def signal(self, number):
        os.kill(self.pid, number)

    def primaries(self):
        """Returns the epoch of each shard of the shop that has its primary on this node, by namespace and index."""
        return {name: shard["epoch"] for name, shard in shards(self._cluster).items() if shard["primary"] == self.id}

    def take_primaries(self, wanted):
        def has_all():
            missing = set(wanted) - set(self.primaries())
            for namespace, index in missing:
                self._cluster.command(f"cluster transfer {index} --to {self.id} --namespace {namespace}")
            return not missing

        wait_until(f"the primaries on {self.name}", has_all)

    def failed_over(self, epochs):
        """Returns the shards that left this node after these epochs, for another reason than a planned move."""
        return {
            name
            for failover in self._cluster.command("cluster failovers")["failovers"]
            if (name := (failover["namespace"], failover["shard"])) in epochs
            and failover["from"] == self.id
            and failover["epoch"] > epochs[name]
            and failover["reason"] != "hand-over"
        }


def shards(cluster):
    listed = cluster.command("cluster shards --all")["shards"]
    return {(shard["namespace"], shard["shard"]): shard for shard in listed if shard["namespace"] in NAMESPACES}


def wait_for_recovery(cluster):
    """Waits until every shard has all its replicas, and every orphan has come back."""

    def has_recovered():
        status = cluster.command("cluster status")
        pending = "open_cuts", "orphans", "shards_short_of_copies", "shards_without_primary"
        return status["nodes_up"] == 3 and not any(status[field] for field in pending)

    wait_until("the cluster's recovery", has_recovered)
