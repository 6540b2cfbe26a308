"""Runs a temporary cluster of one manager and three nodes on loopback."""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Cluster:
    binary: str
    description: dict[str, Any]
    """The JSON that `understudy dev` prints at its start."""
    log: Path
    """The standard error of `understudy dev`, which reports each restart of a node."""

    @property
    def nodes(self) -> list[dict[str, Any]]:
        return [member for member in self.description["members"] if member["name"].startswith("node")]

    @property
    def endpoints(self) -> list[str]:
        return [node["endpoint"] for node in self.nodes]

    def command(self, arguments: str) -> Any:
        """Runs a command of `understudy`, and returns its JSON output."""
        endpoints = ",".join(self.description["endpoints"])
        command = [self.binary, *arguments.split(), "--endpoints", endpoints, "--output", "json"]
        return json.loads(subprocess.check_output(command, env=environment(), timeout=60))


def environment() -> dict[str, str]:
    """Returns the environment without the settings that the user may have for another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("UNDERSTUDY_")}


@contextmanager
def running_cluster(binary: str) -> Iterator[Cluster]:
    """The cluster stops when its input closes, at the end of the block."""
    command, pipe = [binary, "dev", "--control", "--port-base", "0"], subprocess.PIPE
    with (
        tempfile.NamedTemporaryFile(prefix="understudy-shop-") as log,
        subprocess.Popen(command, env=environment(), stdin=pipe, stdout=pipe, stderr=log) as dev,
    ):
        if not (line := dev.stdout and dev.stdout.readline()):
            raise ChildProcessError(f"the cluster did not start: {Path(log.name).read_text()}")
        yield Cluster(binary, json.loads(line), Path(log.name))
