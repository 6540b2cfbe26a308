"""Reads and writes the record of a crate's API, and decides which changes are compatible with it.

A line of the record has an item's path, followed by all facts about that item.
"""

from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

# The path of an item, and one statement about the item.
Fact = tuple[str, str]
SEPARATOR = " | "


def read(file: Path) -> set[Fact]:
    lines = (line.split(SEPARATOR) for line in file.read_text().splitlines())
    return {(path, text) for path, *texts in lines for text in texts}


def write(file: Path, facts: set[Fact]) -> None:
    ordered = sorted(facts, key=lambda it: (it[0], it[1].startswith(("impl", "exhaustive", "dyn")), it[1]))
    items = groupby(ordered, key=lambda fact: fact[0])
    file.write_text("".join(SEPARATOR.join([path, *(it[1] for it in group)]) + "\n" for path, group in items))


def check(file: Path, current: set[Fact], recording: bool) -> list[str]:
    """Returns the problems. Recording adds the new facts, but only if the API is compatible."""
    recorded = read(file)
    problems = list(incompatibilities(recorded, current))
    if recording and not problems:
        write(file, current)
        return []
    return problems + [f"{path}: not recorded: {text}" for path, text in sorted(current - recorded)]


def incompatibilities(recorded: set[Fact], current: set[Fact]) -> Iterator[str]:
    for path, text in sorted(recorded - current):
        yield f"{path}: removed or changed: {text}"
    released = {path for path, _ in recorded}
    members = {path for path, text in recorded if text.startswith(("field", "variant"))}
    traits = {path for path, text in recorded if text.startswith("trait")}
    types = {path for path, text in current if text.startswith(("struct", "enum"))}
    # Programs build messages with `..Default::default()`, which `non_exhaustive` would forbid.
    messages = {path for path, text in current if text == "impl prost::Message"}
    for path, text in sorted(current - recorded):
        parent = path.rpartition("::")[0]
        if text == "exhaustive" and path in types and path not in messages:
            yield f"{path}: a new struct or enum needs #[non_exhaustive] or a private field"
        elif text.startswith(("field", "variant")) and path not in members:
            if (parent, "exhaustive") in recorded and parent not in messages:
                yield f"{path}: a released exhaustive type cannot grow; add a new type instead"
        elif parent in traits and path not in released and (path, "provided") not in current:
            yield f"{path}: a released trait cannot gain a required item; add a default or a new trait"
