"""An Understudy cluster of one manager and three nodes, at the addresses of the manual's examples."""

import json
import tempfile

from checks import TIMEOUT_S, wait_for
from process import Process, run

HOSTS = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}
MANAGER = HOSTS["n1"]
# The API server's start can starve a small machine for longer than the default lease.
LEASE_MS = 4000


class Cluster:
    def __init__(self, tls: bool = False) -> None:
        """Starts an empty cluster. With `tls`, `certs` has the certificates of the hosts and of `alice`."""
        self._tls = tls
        self._dir = tempfile.mkdtemp(prefix="cluster-", dir=".")
        self._scheme = "https" if tls else "http"
        flags = ["--id=1", f"--initial-managers=1@{MANAGER}:7421", f"--founding-lease-ms={LEASE_MS}"]
        self._manager = self._start("manager", "n1", 7420, flags)
        self._nodes = {
            f"{self._scheme}://{host}:7430": self._start(
                "node", name, 7430, [f"--name={name}", f"--managers={MANAGER}:7421"]
            )
            for name, host in HOSTS.items()
        }
        self.urls = list(self._nodes)
        wait_for("the nodes", self._are_nodes_up)

    def _start(self, role: str, name: str, port: int, flags: list[str]) -> Process:
        return Process(
            f"{role}-{name}",
            "understudy",
            role,
            f"--data-dir={self._dir}/{role}-{name}",
            f"--listen-public={HOSTS[name]}:{port}",
            f"--listen-internal={HOSTS[name]}:{port + 1}",
            f"--listen-admin={HOSTS[name]}:{port + 2}",
            f"--tls-cert=certs/{name}.crt" if self._tls else "--insecure",
            *flags,
        )

    def _are_nodes_up(self) -> bool:
        for process in [self._manager, *self._nodes.values()]:
            process.require_running()
        nodes = json.loads(self.run("cluster", "nodes", "--output=json"))["nodes"]
        return [node["state"] for node in nodes] == ["up"] * len(HOSTS)

    def command(self, *arguments: str) -> list[str]:
        """Returns an `understudy` command that acts on this cluster as its admin."""
        flags = [f"--endpoints={self._scheme}://{MANAGER}:7420", f"--deadline-ms={TIMEOUT_S * 1000}"]
        return ["understudy", *arguments, *flags, *(["--tls-cert=certs/alice.crt"] if self._tls else [])]

    def run(self, *arguments: str) -> str:
        return run(*self.command(*arguments))

    def etcdctl(self, *arguments: str) -> str:
        flags = [f"--dial-timeout={TIMEOUT_S}s", f"--command-timeout={TIMEOUT_S}s"]
        if self._tls:
            flags += ["--cacert=certs/ca.crt", "--cert=certs/alice.crt", "--key=certs/alice.key"]
        return run("etcdctl", f"--endpoints={self.urls[0]}", *flags, *arguments)

    def enable_etcd(self) -> None:
        self.run("etcd", "enable")
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:
        self.run("cluster", "wait")

    def primary(self) -> Process:
        members = json.loads(self.etcdctl("endpoint", "status", "--cluster", "--write-out=json"))
        urls = {member["Status"]["header"]["member_id"]: member["Endpoint"] for member in members}
        return self._nodes[urls[members[0]["Status"]["leader"]]]

    def kill(self) -> None:
        for process in [self._manager, *self._nodes.values()]:
            process.kill()
