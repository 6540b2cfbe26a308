"""Reduces the profiles of all threads to the counts for one operation, and formats them."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import stages
from callgrind import Profile

_DATA_THREADS = re.compile(r"data-\d+|store-read|cache-load")
_WRITER_THREAD = "writer"
_MAINTENANCE_THREADS = re.compile(r"drainer|reclaimer|rocksdb.*")
_COLUMNS_PER_TABLE = 5


@dataclass(frozen=True)
class Counts:
    """All numbers except `operations` are per operation, and summed over the profiled processes."""

    operations: int
    stages: dict[str, int]
    total: int
    allocations: float
    maintenance: int
    """The instructions of drain, flush and compaction. They are not part of the total."""
    other_threads: int
    """The part of the total that ran neither on a data thread, nor in a store read or the writer."""
    functions: dict[str, int]
    """The own instructions of the functions in the total, in descending order."""


def summarize(threads: Iterable[tuple[str, Profile]], operations: float, *, client: bool) -> Counts:
    """Sums the profiles of named threads. A client has no stages, and all its threads are in the total."""
    requests, writer, maintenance, other = Profile(), Profile(), Profile(), Profile()
    for name, profile in threads:
        if client or _DATA_THREADS.fullmatch(name):
            requests.add(profile)
        elif name == _WRITER_THREAD:
            writer.add(profile)
        else:
            (maintenance if _MAINTENANCE_THREADS.fullmatch(name) else other).add(profile)
    requests.add(other)
    by_stage = stages.attribute(requests)[0]
    by_stage[stages.STORE] += _instructions(writer)
    requests.add(writer)
    functions = sorted(stages.attribute(requests)[1].items(), key=lambda item: -item[1])
    return Counts(
        operations=round(operations),
        stages={} if client else {stage: round(cost / operations) for stage, cost in by_stage.items()},
        total=round(sum(by_stage.values()) / operations),
        allocations=round(stages.allocations(requests) / operations, 2),
        maintenance=round(_instructions(maintenance) / operations),
        other_threads=round(_instructions(other) / operations),
        functions={function: round(cost / operations) for function, cost in functions},
    )


def _instructions(profile: Profile) -> float:
    return sum(stages.attribute(profile)[0].values())


def table(results: Mapping[str, Counts], unit: str = "instructions") -> str:
    """Formats Markdown tables with one column per workload."""
    items = list(results.items())
    starts = range(0, len(items), _COLUMNS_PER_TABLE)
    return "\n\n".join(_one_table(dict(items[start : start + _COLUMNS_PER_TABLE]), unit) for start in starts)


def _one_table(results: Mapping[str, Counts], unit: str) -> str:
    columns = results.values()

    def server_only(counts: Counts, instructions: int) -> str:
        return f"{instructions:,}" if counts.stages else ""

    rows = [
        [f"{unit} per operation", *results],
        *([stage, *(server_only(c, c.stages.get(stage, 0)) for c in columns)] for stage in stages.STAGES),
        ["total", *(f"{c.total:,}" for c in columns)],
        ["of the total: not on data or store threads", *(server_only(c, c.other_threads) for c in columns)],
        ["allocations", *(f"{c.allocations:.1f}" for c in columns)],
        ["not in the total: drain, flush, compaction", *(server_only(c, c.maintenance) for c in columns)],
        ["operations counted", *(f"{c.operations:,}" for c in columns)],
    ]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    rows.insert(1, ["-" * first, *("-" * (width - 1) + ":" for width in widths)])
    cells = ([label.ljust(first), *map(str.rjust, values, widths)] for label, *values in rows)
    return "\n".join(f"| {' | '.join(row)} |" for row in cells)
