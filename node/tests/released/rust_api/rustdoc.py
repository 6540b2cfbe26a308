"""Runs rustdoc to describe crates as JSON.

JSON output needs RUSTC_BOOTSTRAP, and cargo reruns build scripts if that variable changes. Selecting single
packages would also change the features of their dependencies. So cargo only checks the whole workspace, which
reuses the output of `cargo doc`, and rustdoc is called directly.
"""

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = Any


def output_of(command: str) -> str:
    return subprocess.run(command.split(), check=True, stdout=subprocess.PIPE, text=True).stdout


def describe(crate: str, arguments: list[str], environment: dict[str, str]) -> Json:
    """Includes hidden items, because the former names of renamed items are hidden."""
    flags = ["-Zunstable-options", "--output-format=json", "--document-hidden-items", "--cap-lints=allow"]
    with tempfile.TemporaryDirectory() as out:
        command = ["rustdoc", "--crate-type=lib", "--crate-name", crate, "-o", out, *flags, *arguments]
        subprocess.run(command, check=True, env=os.environ | environment | {"RUSTC_BOOTSTRAP": "1"})
        return json.loads(Path(out, f"{crate}.json").read_bytes())


class Workspace:
    """The workspace in the current directory, with the compiled metadata of its libraries."""

    def __init__(self) -> None:
        host = output_of("rustc --print host-tuple")
        metadata = json.loads(
            output_of(f"cargo metadata --locked --format-version 1 --filter-platform {host}")
        )
        self.packages = {package["name"]: package for package in metadata["packages"]}
        self.dependencies = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
        self.libraries: dict[str, Json] = {}
        self.out_dirs: dict[str, str] = {}
        # With an example selected, the dependencies have the same features as in the gate's other builds.
        check = "cargo check --profile ci --workspace --lib --example conformance_driver --locked"
        check += " --message-format json-render-diagnostics"
        for message in map(json.loads, output_of(check).splitlines()):
            if message["reason"] == "build-script-executed":
                self.out_dirs[message["package_id"]] = message["out_dir"]
            elif message["reason"] == "compiler-artifact" and is_for_rustdoc(message):
                self.libraries[message["package_id"]] = message

    def describe(self, name: str) -> Json:
        package = self.packages[name]["id"]
        library = self.libraries[package]
        target = library["target"]
        arguments = [target["src_path"], "--edition", target["edition"], *self.dependency_flags(package)]
        arguments += [f'--cfg=feature="{feature}"' for feature in library["features"]]
        environment = {
            "OUT_DIR": self.out_dirs.get(package, ""),
            "CARGO_MANIFEST_DIR": str(Path(library["manifest_path"]).parent),
            "CARGO_PKG_NAME": name,
            "CARGO_PKG_VERSION": self.packages[name]["version"],
        }
        return describe(target["name"], arguments, environment)

    def dependency_flags(self, package: str) -> Iterator[str]:
        for directory in {Path(library["filenames"][0]).parent for library in self.libraries.values()}:
            yield f"-Ldependency={directory}"
        for dependency in self.dependencies[package]:
            if library := self.libraries.get(dependency["pkg"]):
                yield f"--extern={dependency['name']}={library['filenames'][0]}"


def is_for_rustdoc(artifact: Json) -> bool:
    """A library that build scripts use is compiled a second time, as an rlib and with other features."""
    is_checked = all(name.endswith(".rmeta") for name in artifact["filenames"])
    kind = artifact["target"]["kind"]
    return bool(kind == ["proc-macro"] or (is_checked and kind != ["example"]))
