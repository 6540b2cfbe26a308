"""Parses the profile that callgrind writes for one thread.

The format is described at https://valgrind.org/docs/manual/cl-format.html. Only its default form with
one position is supported. A cost is a number of instructions, or of misses of the instruction cache if
callgrind has simulated the caches.
"""

import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from errors import CountError

Call = tuple[str, str]
"""A caller and a callee."""

_NAME = re.compile(r"\((\d+)\)(?: (.*))?")


@dataclass
class Profile:
    own: Counter[str] = field(default_factory=Counter)
    """The instructions of each function, without those of its callees."""
    inclusive: Counter[Call] = field(default_factory=Counter)
    """The instructions of each call, with those of all nested calls."""
    calls: Counter[Call] = field(default_factory=Counter)

    def add(self, other: "Profile") -> None:
        self.own.update(other.own)
        self.inclusive.update(other.inclusive)
        self.calls.update(other.calls)


def parse(lines: Iterable[str]) -> Profile:
    profile = Profile()
    names: dict[str, str] = {}
    function = callee = ""
    in_call = complete = False
    column = 1
    for number, line in enumerate(lines, 1):
        try:
            key, _, value = line.rstrip("\n").partition("=")
            if key == "fn":
                function = _expand(value, names)
            elif key == "cfn":
                callee = _expand(value, names)
            elif key == "calls":
                profile.calls[function, callee] += int(value.split()[0])
                in_call = True
            elif line.startswith(tuple("0123456789+-*")):
                # A line with only a position has no cost.
                cost = sum(map(int, line.split()[column : column + 1]))
                if in_call:
                    profile.inclusive[function, callee] += cost
                else:
                    profile.own[function] += cost
                in_call = False
            elif line.startswith("events:") and "I1mr" in line:
                column = line.split().index("I1mr")
            elif line.startswith("totals:"):
                complete = True
        except (ValueError, LookupError) as error:
            raise CountError(f"line {number} of a callgrind profile is malformed: {line!r}") from error
    if not complete:
        raise CountError("a callgrind profile is truncated: it has no line with totals")
    return profile


def _expand(text: str, names: dict[str, str]) -> str:
    """Resolves a compressed name: `(7) main` defines the number 7, and `(7)` refers to it."""
    match = _NAME.fullmatch(text)
    if not match:
        return text
    if match[2] is not None:
        names[match[1]] = match[2]
    return names[match[1]]
