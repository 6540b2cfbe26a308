"""The results of parts: their table, and the file from which `make everything` resumes."""

import json
from collections import Counter
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal


@dataclass
class Result:
    verdict: Literal["passed", "failed", "skipped"]
    seconds: float = 0
    notes: list[str] = field(default_factory=list)
    # The state of the sources that the part ran on, from `changes.sources_id`.
    sources: str = ""


def table(results: dict[str, Result], sources: str = "") -> str:
    lines = [f"{'part':20}{'result':8}{'minutes':>7}"]
    for name, result in results.items():
        notes = result.notes + ([] if result.sources in ("", sources) else [f"ran on {result.sources}"])
        row = f"{name:20}{result.verdict:8}{result.seconds / 60:7.1f}  "
        lines.append((row + ("\n" + " " * len(row)).join(notes)).rstrip())
    counts = Counter(result.verdict for result in results.values())
    lines.append(f"parts: {counts['passed']} passed, {counts['failed']} failed, {counts['skipped']} skipped")
    return "\n".join(lines)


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
