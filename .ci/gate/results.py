"""The results of parts: their table, and the file from which `make everything` resumes."""

import json
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal

SLOWEST_TESTS = 20
# The line that nextest prints for a passed test: its seconds, a counter, its program and its name.
PASSED_TEST = re.compile(r"^ *(?:PASS|LEAK) \[ *([\d.]+)s\] (?:\(.*?\) )?(.+)$", re.MULTILINE)


@dataclass
class Result:
    verdict: Literal["passed", "failed", "skipped"]
    seconds: float = 0
    cpu_seconds: float = 0
    notes: list[str] = field(default_factory=list)
    # The state of the sources that the part ran on, from `changes.sources_id`.
    sources: str = ""


def table(results: dict[str, Result], sources: str = "") -> str:
    lines = [f"{'part':20}{'result':8}{'minutes':>7}{'CPU seconds':>13}"]
    for name, result in results.items():
        notes = result.notes + ([] if result.sources in ("", sources) else [f"ran on {result.sources}"])
        row = f"{name:20}{result.verdict:8}{result.seconds / 60:7.1f}{result.cpu_seconds:13.0f}  "
        lines.append((row + ("\n" + " " * len(row)).join(notes)).rstrip())
    lines.append(f"{'total':35}{sum(result.cpu_seconds for result in results.values()):13.0f}")
    counts = Counter(result.verdict for result in results.values())
    lines.append(f"parts: {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return "\n".join(lines)


def slowest_tests(logs: Iterable[Path]) -> str:
    """Returns a list of the slowest Rust tests in the logs of parts, or nothing if they have no tests."""
    texts = [log.read_text(errors="replace") for log in logs if log.exists()]
    tests = [(float(seconds), name) for text in texts for seconds, name in PASSED_TEST.findall(text)]
    rows = [f"{seconds:7.1f} s  {name}\n" for seconds, name in sorted(tests, reverse=True)[:SLOWEST_TESTS]]
    return "".join(["The slowest Rust tests:\n", *rows, "\n"]) if rows else ""


def save(results: dict[str, Result], path: Path) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(json.dumps({name: asdict(result) for name, result in results.items()}, indent=2))
    temporary.replace(path)


def load(path: Path) -> dict[str, Result]:
    try:
        return {name: Result(**fields) for name, fields in json.loads(path.read_text()).items()}
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError, AttributeError):
        print(f"gate: {path} is corrupt, so all parts run")
        return {}
