"""The processes of the example, all on loopback: a cluster of Understudy, and PostgreSQL servers with a Patroni each."""

import contextlib
import json
import os
import pwd
import secrets
import shutil
import socket
import subprocess
import sys
import urllib.request
from pathlib import Path

import psutil

# Seconds. A leader's lease cannot be shorter, and a failover of PostgreSQL waits for its end.
TTL = 20
PASSWORD = secrets.token_hex(16)
# Whatever proxy the environment names, loopback is asked directly.
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def ask(url, body=None):
    with HTTP.open(url, data=body, timeout=5) as answer:
        return json.load(answer)


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def kill(processes):
    """As a power cut does: all stand still before the first one ends, so none tidies up after another."""
    for signal in (psutil.Process.suspend, psutil.Process.kill):
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                signal(process)


class Understudy:
    """Three managers and three nodes. `understudy dev` starts a killed one again after three seconds."""

    def __init__(self, program, folder):
        command = [program, "dev", "--etcd", "--managers=3", "--port-base=0", "--control", f"--data-dir={folder / 'understudy'}"]
        with open(folder / "understudy.log", "w") as log:
            self.dev = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        self.program = program
        self.nodes = []

    def wait(self):
        if not (line := self.dev.stdout.readline()):
            raise RuntimeError("understudy dev ended")
        self.nodes = [member["endpoint"] for member in json.loads(line)["members"] if member["name"].startswith("node")]

    def primary(self):
        """Returns the address, if all nodes respond and name the same one."""
        told = [ask(f"{node}/v3/maintenance/status", b"{}") for node in self.nodes]
        leaders = {status.get("leader") for status in told}
        found = [node for node, status in zip(self.nodes, told) if {status["header"]["member_id"]} == leaders]
        return found[0] if found else None

    def is_whole(self):
        command = [self.program, "cluster", "status", "--output=json", "--endpoints", ",".join(self.nodes)]
        status = json.loads(subprocess.run(command, capture_output=True).stdout or "{}")
        return status.get("shards_short_of_copies") == 0 and self.primary()

    def process_at(self, node):
        port = int(node.rsplit(":", 1)[1])
        for process in psutil.Process(self.dev.pid).children():
            if any(it.status == psutil.CONN_LISTEN and it.laddr.port == port for it in process.net_connections()):
                return process
        raise RuntimeError(f"no process serves at {node}")

    def stop(self):
        self.dev.terminate()
        self.dev.wait()


class Database:
    """A PostgreSQL server and its Patroni. Only `etcd3.hosts` tells of Understudy."""

    def __init__(self, name, binaries, folder, nodes):
        self.name, self.folder, self.patroni = name, folder / name, None
        self.port, self.api = free_port(), f"127.0.0.1:{free_port()}"
        self.user = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        self.folder.mkdir(mode=0o700)
        address = f"127.0.0.1:{self.port}"
        settings = {
            "scope": "example",
            "name": name,
            "etcd3": {"hosts": [node.removeprefix("http://") for node in nodes]},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {
                "dcs": {
                    "ttl": TTL,
                    "loop_wait": 2,
                    "retry_timeout": 8,
                    # So PostgreSQL itself loses no acknowledged row.
                    "synchronous_mode": True,
                    "postgresql": {"use_pg_rewind": True},
                },
                "initdb": ["data-checksums", {"encoding": "UTF8"}, {"locale": "C"}],
            },
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "bin_dir": binaries,
                "data_dir": str(self.folder / "data"),
                "pgpass": str(self.folder / "pgpass"),
                "parameters": {"unix_socket_directories": str(self.folder)},
                "pg_hba": [f"host {database} all 127.0.0.1/32 scram-sha-256" for database in ("all", "replication")],
                "authentication": {
                    "superuser": {"username": "postgres", "password": PASSWORD},
                    "replication": {"username": "replicator", "password": PASSWORD},
                },
            },
            "watchdog": {"mode": "off"},
        }
        # JSON is YAML.
        (self.folder / "patroni.yml").write_text(json.dumps(settings, indent=2))
        if self.user:
            for path in (self.folder, self.folder / "patroni.yml"):
                shutil.chown(path, self.user.pw_uid, self.user.pw_gid)

    def start(self):
        who = {"user": self.user.pw_uid, "group": self.user.pw_gid, "extra_groups": []} if self.user else {}
        command = [Path(sys.executable).with_name("patroni"), "patroni.yml"]
        environment = {"PATH": os.defpath, "HOME": str(self.folder)}
        with open(self.folder / "patroni.log", "a") as log:
            self.patroni = psutil.Popen(command, cwd=self.folder, env=environment, stdout=log, stderr=log, **who)

    def is_synchronous_standby(self):
        members = ask(f"http://{self.api}/cluster")["members"]
        return any((it["name"], it["role"], it["state"]) == (self.name, "sync_standby", "streaming") for it in members)

    def processes(self):
        """PostgreSQL is no child of Patroni, but says which process it is."""
        found = [self.patroni] if self.patroni and self.patroni.poll() is None else []
        with contextlib.suppress(OSError, ValueError, psutil.Error):
            server = psutil.Process(abs(int((self.folder / "data/postmaster.pid").read_text().split("\n")[0])))
            if Path(server.cwd()) == (self.folder / "data").resolve():
                found.append(server)
        return found + [child for process in found for child in process.children(recursive=True)]

    def stop(self):
        """Cleanly, so that PostgreSQL gives its shared memory back."""
        if self.patroni and self.patroni.poll() is None:
            self.patroni.terminate()
            with contextlib.suppress(psutil.TimeoutExpired):
                self.patroni.wait(30)
        kill(self.processes())
