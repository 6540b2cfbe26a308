"""Generates `_blocking.py` from `_asyncio.py`. With `--check`, it only fails if the file is stale.

It needs ruff, which is in requirements-dev.txt.
"""

import argparse
import re
import subprocess
import sys
from pathlib import Path

PACKAGE = Path(__file__).resolve().parent / "src/understudy_client"
OUTPUT = PACKAGE / "_blocking.py"
HEADER = "# Generated from _asyncio.py by generate_blocking.py. Do not edit.\n"
# The rules apply in this order, to code and docstrings alike.
RULES = [
    (r'\A""".*"""', '"""The blocking API."""'),
    (r"\btasks can share\b", "threads can share"),
    (r"\b(async|await) ", ""),
    (r"\bAsyncGenerator, Awaitable, Callable\b", "Callable, Generator"),
    (r"\bAwaitable\[T\] \| ", ""),
    (r"\b__a(enter|exit)__", r"__\1__"),
    (r"\b_asyncio_", "_blocking_"),
    (r"\bAsyncio(?=[A-Z])", "Blocking"),
    (r"\bAsyncGenerator\[(.*), None\]", r"Generator[\1, None, None]"),
    (r"\bAsync(?=[A-Z])", ""),
]


def generate():
    text = (PACKAGE / "_asyncio.py").read_text()
    for pattern, replacement in RULES:
        text = re.sub(pattern, replacement, text)
    ruff = [sys.executable, "-m", "ruff", "format", "--no-cache", "--stdin-filename", OUTPUT]
    return subprocess.check_output(ruff, input=HEADER + text, text=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true")
    if not parser.parse_args().check:
        OUTPUT.write_text(generate())
    elif OUTPUT.read_text() != generate():
        sys.exit(f"{OUTPUT.name} is stale. Edit only _asyncio.py, then run: {sys.executable} {__file__}")
