"""Runs the services of the Compose file, as Docker Compose resolves them."""

import json
import signal
from dataclasses import replace
from pathlib import Path

from image import PACKAGING, TAG, Container, Image, stop
from network import Network
from process import require, run, spawn


def check_compose(image: Image, network: Network) -> None:
    file = PACKAGING / "container/compose.yaml"
    config = json.loads(run("docker-compose", "--file", file, "--profile=cli", "config", "--format=json"))
    for volume in config["volumes"]:
        # Docker initialises a named volume from the image, including its owner.
        run("cp", "--archive", image.root / "data", Path("volumes", volume))
    containers = {}
    for name, service in config["services"].items():
        require(service["image"] == TAG, f"unknown image {service['image']}")
        mounts = [(Path("volumes", it["source"]), it["target"], False) for it in service.get("volumes", [])]
        args = service.get("command") or []
        containers[name] = Container(name, network.acquire(name), args, service["environment"], mounts)
    network.publish([(it.address, name) for name, it in containers.items()])
    cli = containers.pop("cli")
    sandboxes = {name: spawn(f"compose-{name}", *image.command(it)) for name, it in containers.items()}

    def understudy(command: str) -> str:
        return run(*image.command(replace(cli, args=command.split())))

    understudy("cluster wait --nodes 3 --managers 3")
    understudy("namespace create shop")
    understudy("put apple green -n shop")
    require("green" in understudy("get apple -n shop"), "the Compose cluster lost a write")
    for name, sandbox in sandboxes.items():
        stop(sandbox, signal.SIGKILL, 30)
        network.release(containers[name].address, name)
