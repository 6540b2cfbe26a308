"""Compares the public API of the stable crates with its record. `bash .ci/rust-api` runs this program."""

import gc
import os
import subprocess
import sys
from pathlib import Path

import record
from api import Api, Definition
from rustdoc import Workspace

# Each crate comes after its dependencies.
CRATES = ["proto", "client", "checker", "jepsen"]
RECORDED = Path(__file__).resolve().parent.parent / "recorded"
ADVICE = """
rust-api: restore released items, and record new ones with: UNDERSTUDY_RECORD=1 bash .ci/rust-api
rust-api: "The Rust API" in docs/internals/testing.md has the rules"""


def feature_facts(crate: str, features: dict[str, list[str]]) -> set[record.Fact]:
    defaults = {(crate, f"default feature {name}") for name in features.get("default", [])}
    return defaults | {(crate, f"feature {name}") for name in features}


def main() -> None:
    gc.disable()  # the collector would scan the parsed JSON again and again
    workspace = Workspace()
    names: dict[Definition, str] = {}
    problems = []
    for crate in CRATES:
        package, file = f"understudy-{crate}", RECORDED / f"rust-{crate}.txt"
        facts = feature_facts(crate, workspace.packages[package]["features"])
        if crate == "jepsen":
            # Workloads use this one type of an internal crate.
            forecast = Api(workspace.describe("understudy-forecast"), set(), names)
            facts |= forecast.reexport("forecast::dice::SeededRng", "jepsen::dice::SeededRng")
            live = Api(workspace.describe("understudy-live"), record.read(file), names, at="jepsen::live")
            facts |= live.facts()
        facts |= Api(workspace.describe(package), record.read(file), names).facts()
        problems += record.check(file, facts, recording=bool(os.environ.get("UNDERSTUDY_RECORD")))
    if problems:
        sys.exit("\n".join([*problems, ADVICE]))
    print(f"rust-api: {', '.join(CRATES)} match their records")


try:
    main()
except (subprocess.CalledProcessError, FileNotFoundError) as error:
    sys.exit(f"rust-api: {error}")
