"""Compares the facts on standard input with a recorded list, by the rules of ../facts.rs."""

import os
import sys
from pathlib import Path

ASKS_FOR = " asks for "
NO_LONGER_NEEDS = " no longer needs "


def check(path: Path, facts: set[str], *, record: bool) -> list[str]:
    """Returns the problems. With `record`, adds the new facts to the list unless a change is incompatible."""
    known = set(path.read_text().splitlines()) if path.exists() else set()
    dropped = {fact for fact in known - facts if ASKS_FOR in fact}
    facts = facts | {fact.replace(ASKS_FOR, NO_LONGER_NEEDS) for fact in dropped}
    lost, new = known - facts - dropped, facts - known
    required = {fact for fact in new if ASKS_FOR in fact and fact.partition(ASKS_FOR)[0] in known}
    if record and not lost and not required:
        path.write_text("".join(f"{fact}\n" for fact in sorted(known | new)))
        return []
    groups = [
        (lost, "these released items are gone or have changed. Restore them, or keep them as aliases"),
        (required, "released programs do not supply these inputs. Make them optional"),
        (
            new - required,
            "these items are not recorded. Run `UNDERSTUDY_RECORD=1 make released`, and commit the list",
        ),
    ]
    return ["\n  ".join([f"{path.name}: {advice}:", *sorted(items)]) for items, advice in groups if items]


if __name__ == "__main__":
    recorded = Path(__file__).resolve().parent.parent / "recorded" / sys.argv[1]
    current = set(sys.stdin.read().splitlines())
    if not current:
        sys.exit(f"{recorded.name}: the library's API could not be listed")
    problems = check(recorded, current, record=os.environ.get("UNDERSTUDY_RECORD") == "1")
    if problems:
        sys.exit("\n".join(problems))
    print(f"{recorded.name}: all {len(current)} facts are recorded, and none is lost")
