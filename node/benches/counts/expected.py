"""Reads, rewrites and checks the expected totals, a JSON file: {workload: {total, allocations}}."""

import json
from collections.abc import Mapping
from pathlib import Path

from counts import Counts
from errors import CountError

RISE_PERCENT_MAX = 5

Totals = dict[str, float]

_KEYS = ("total", "allocations")


def totals(counts: Counts) -> Totals:
    return {"total": counts.total, "allocations": counts.allocations}


def read(path: Path) -> dict[str, Totals]:
    try:
        content = json.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise CountError(f"cannot read the expected totals in {path}: {error}") from error
    if not isinstance(content, dict) or not all(map(_is_valid, content.values())):
        raise CountError(f"{path}: each workload needs positive numbers for {' and '.join(_KEYS)}")
    return content


def _is_valid(entry: object) -> bool:
    values = [entry.get(key) for key in _KEYS] if isinstance(entry, dict) else [None]
    return all(isinstance(value, int | float) and value > 0 for value in values)


def update(path: Path, results: Mapping[str, Counts]) -> None:
    """Replaces the totals of the measured workloads, and keeps the others."""
    content = read(path) if path.exists() else {}
    content |= {name: totals(counts) for name, counts in results.items()}
    path.write_text(json.dumps(content, indent=2) + "\n")


def rises(measured: Totals, expected: Totals) -> list[str]:
    """Describes each total that exceeds its expected value by more than the limit."""
    return [
        f"{key} rose by {(measured[key] / expected[key] - 1) * 100:.1f} %, "
        f"from {expected[key]:,} to {measured[key]:,}"
        for key in _KEYS
        if measured[key] * 100 > expected[key] * (100 + RISE_PERCENT_MAX)
    ]


def has_fallen(measured: Totals, expected: Totals) -> bool:
    """Whether an expected value is so high that it would hide a regression of twice the limit."""
    return any(measured[key] * (100 + RISE_PERCENT_MAX) < expected[key] * 100 for key in _KEYS)
