"""Generates a forwarding page for each page that moved.md lists. `python3 moved.py DIR` writes them into DIR.

A forwarding page has a heading for each section of the page that it replaces, so old anchors keep working.
"""

import re
import sys
from pathlib import Path

SITE = Path(__file__).resolve().parent
ROW = re.compile(r"^\| (\S+\.md) \|(.*)\| \[(.*)\]\(\.\./(.*)\) \|$", re.MULTILINE)
FENCED = re.compile(r"(^ *```.*?^ *```)", re.MULTILINE | re.DOTALL)
HEADING = re.compile(r"^##+ (.*)", re.MULTILINE)


def anchor(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def forwarding_pages() -> dict[str, str]:
    """Returns the text of each page, by its file name."""
    pages: dict[str, dict[str, str]] = {}
    for name, section, title, target in ROW.findall((SITE / "moved.md").read_text()):
        if section := section.strip():
            pages[name][anchor(section)] = f"## {section}\n\nSee [{title}]({target}).\n"
            continue
        pages[name] = {"": f"# {title}\n\nThis page has moved to [{title}]({target}).\n"}
        for heading in HEADING.findall(FENCED.sub("", (SITE.parent / target).read_text())):
            pages[name][anchor(heading)] = f"## {heading}\n\nSee [{title}]({target}#{anchor(heading)}).\n"
    return {name: "\n".join(sections.values()) for name, sections in pages.items()}


if __name__ == "__main__":
    for name, text in forwarding_pages().items():
        Path(sys.argv[1], name).write_text(text)
