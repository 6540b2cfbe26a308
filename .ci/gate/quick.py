"""Chooses the parts of `make quick` for a list of changed files."""

import json
import subprocess
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from plan import Lane, Part, select

# The tests that compare the pages with the code, by test program. They run after every change.
DOCS_TESTS = {"docs": "binary(docs)", "proto": "binary(proto)", "forecast": "test(/^forecast_manual::/)"}
# The test of the pages in the program `understudy-jepsen`.
HARNESS_TEST = "every_command_in_the_documents_is_accepted"
# A test of the pages that simulates clusters, and so runs only if its page has changed.
FORECAST_PAGE, FORECAST_TEST = "docs/operate/forecast.md", "test(/^forecast_examples::/)"
# Files that affect every Rust package.
WORKSPACE_FILES = ["Cargo.toml", "Cargo.lock", ".config/nextest.toml"]
# The parts that check files other than Rust code and pages. The first matching pattern applies.
OTHER_FILES = {
    "client/python/*": ["python_library", "library_api"],
    "client/typescript/*": ["typescript_library", "library_api"],
    "client/conformance/*": ["conformance"],
    "client/examples/shop/*": ["shop"],
    "node/packaging/prometheus/*": ["alerts"],
    "node/tests/released/*": ["released"],
    ".github/*": ["workflows", "scripts"],
    ".config/deny.toml": ["dependencies"],
    ".ci/*": ["scripts"],
    "Makefile": ["scripts"],
    "*.py": ["scripts"],
}


@dataclass(frozen=True)
class Package:
    name: str
    directory: Path
    # The flags with which cargo selects the targets that have tests.
    tested_targets: tuple[str, ...]


def workspace_packages() -> list[Package]:
    command = ["cargo", "metadata", "--locked", "--no-deps", "--format-version=1"]
    metadata = json.loads(subprocess.check_output(command))
    packages = []
    for package in metadata["packages"]:
        tested = tuple(
            "--lib" if target["kind"] == ["lib"] else f"--{target['kind'][0]}={target['name']}"
            for target in package["targets"]
            # No package enables the feature `minimal-server`, so cargo would refuse that target.
            if target["test"] and "minimal-server" not in target.get("required-features", [])
        )
        directory = Path(package["manifest_path"]).parent.relative_to(metadata["workspace_root"])
        packages.append(Package(package["name"], directory, tested))
    return packages


def parts_for(files: list[str], packages: list[Package]) -> list[Part]:
    touched: set[Package] = set()
    others: list[str] = []
    for file in (file for file in files if not file.endswith(".md")):
        checks = next((names for pattern, names in OTHER_FILES.items() if fnmatch(file, pattern)), [])
        if any(fnmatch(file, pattern) for pattern in WORKSPACE_FILES):
            touched.update(packages)
        elif checks and not file.endswith(".rs"):
            others += checks
        elif around := [package for package in packages if Path(file).is_relative_to(package.directory)]:
            touched.add(max(around, key=lambda package: len(package.directory.parts)))
    docs_tests = [*DOCS_TESTS.values()] + ([FORECAST_TEST] if FORECAST_PAGE in files else [])
    return _rust_parts([package for package in packages if package in touched], docs_tests) + select(others)


def _rust_parts(touched: list[Package], docs_tests: list[str]) -> list[Part]:
    """Selects targets instead of packages, because `--package` would change the features of dependencies."""
    targets = {flag for package in touched for flag in package.tested_targets}
    targets |= {f"--test={name}" for name in DOCS_TESTS} | {"--bin=understudy-jepsen"}
    tests = [f"package({package.name})" for package in touched] + docs_tests
    tests.append(f"test({HARNESS_TEST})")
    test = Part("test_changed", Lane.ALONE, arguments=(*sorted(targets), "--filterset", " + ".join(tests)))
    if not touched:
        return [test]
    reformat = Part("reformat", Lane.ALONE, arguments=tuple(f"--package={each.name}" for each in touched))
    return [reformat, Part("lint_changed", Lane.ALONE), test]
