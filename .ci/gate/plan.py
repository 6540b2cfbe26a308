"""The parts of the gate and the slow suites, in the order in which they start. Commands are in .ci/parts."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum, auto


class Lane(Enum):
    """A lane runs one part at a time, so that tests with timeouts do not compete with another part."""

    # The flag --jobs lets this lane run several parts.
    TESTS = auto()
    # CPU-bound work at the lowest priority, which uses the processors while the tests wait.
    BACKGROUND = auto()
    # Starts when all earlier parts have ended, and has the machine to itself.
    ALONE = auto()


@dataclass(frozen=True)
class Part:
    name: str
    lane: Lane
    # The name of the build that must succeed first.
    needs: str | None = None
    arguments: tuple[str, ...] = ()


GATE = [
    Part("fmt", Lane.TESTS),
    Part("alerts", Lane.TESTS),
    Part("scripts", Lane.TESTS),
    Part("library_api", Lane.TESTS),
    Part("build_program", Lane.BACKGROUND),
    Part("build_tools", Lane.BACKGROUND),
    Part("build_tests", Lane.BACKGROUND),
    Part("unit", Lane.TESTS, "build_tests"),
    Part("released_tests", Lane.TESTS, "build_tests"),
    Part("process_tests", Lane.TESTS, "build_tests"),
    # After a change, these parts start before the three above, while the tests compile.
    Part("python_library", Lane.TESTS, "build_program"),
    Part("typescript_library", Lane.TESTS, "build_program"),
    Part("conformance", Lane.TESTS, "build_tools"),
    Part("count_cluster", Lane.TESTS, "build_program"),
    Part("demo_run", Lane.TESTS, "build_program"),
    Part("request_paths", Lane.TESTS, "build_program"),
    Part("network_faults", Lane.TESTS, "build_tools"),
    # No test waits for the following parts, so they fill the time in which the tests wait.
    Part("clippy", Lane.BACKGROUND),
    Part("count_core", Lane.BACKGROUND),
    Part("doc", Lane.BACKGROUND),
    Part("rust_api", Lane.BACKGROUND),
    Part("fuzz", Lane.BACKGROUND, "build_tools"),
]

SLOW_SUITES = [
    Part("build_released", Lane.BACKGROUND),
    Part("build_tuned", Lane.BACKGROUND),
    Part("build_mutants", Lane.BACKGROUND),
    Part("cargo_install", Lane.BACKGROUND),
    Part("crates", Lane.BACKGROUND),
    # The three audits are quick, but their tools may have to be compiled.
    Part("workflows", Lane.BACKGROUND),
    Part("dependencies", Lane.BACKGROUND),
    Part("advisories", Lane.BACKGROUND),
    Part("site", Lane.BACKGROUND),
    Part("upgrade", Lane.TESTS, "build_released"),
    Part("report-page", Lane.TESTS, "build_tests"),
    Part("slow", Lane.TESTS, "build_tests"),
    Part("transactions", Lane.TESTS, "build_tools"),
    Part("growth", Lane.TESTS, "build_tools"),
    Part("growth_libraries", Lane.TESTS, "build_program"),
    Part("failure_states", Lane.TESTS, "build_tests"),
    Part("all_request_paths", Lane.TESTS, "build_program"),
    Part("shop", Lane.TESTS, "build_program"),
    Part("long-chain", Lane.TESTS, "build_program"),
    Part("object-storage", Lane.TESTS, "build_program"),
    Part("stubs", Lane.TESTS, "build_program"),
    Part("systems", Lane.TESTS, "build_tools"),
    Part("runtimes", Lane.TESTS, "build_program"),
    Part("planted-bugs", Lane.TESTS, "build_tools"),
    Part("check-counts", Lane.TESTS, "build_tuned"),
    Part("memory-limit", Lane.TESTS, "build_tuned"),
    Part("kubernetes", Lane.TESTS, "build_tuned"),
    Part("apiserver", Lane.TESTS, "build_tuned"),
    Part("black_box", Lane.TESTS, "build_mutants"),
    Part("mutants", Lane.TESTS, "build_mutants"),
    # This suite compares the CPU time of its first and its last minutes.
    Part("soak", Lane.ALONE, "build_tuned"),
    # This suite replaces the tuned build with that of the Debian package.
    Part("installers", Lane.ALONE),
]

EVERYTHING = GATE + SLOW_SUITES

GROUPS = {
    "instructions": ["count_core", "count_cluster"],
    "libraries": ["python_library", "typescript_library"],
    "live": ["process_tests", "network_faults", "demo_run", "request_paths"],
    "package": ["crates", "cargo_install", "installers"],
    "processes": ["process_tests", "network_faults", "demo_run", "request_paths", "fuzz"],
    "released": ["released_tests", "library_api", "rust_api"],
    # .ci/run runs the setup before any part.
    "setup": [],
}


def select(names: Iterable[str]) -> list[Part]:
    """Returns the named parts, the parts of the named groups, and the builds that they need."""
    chosen = {member for name in names for member in GROUPS.get(name, [name])}
    chosen |= {part.needs for part in EVERYTHING if part.name in chosen and part.needs}
    return [part for part in EVERYTHING if part.name in chosen]
