"""Reads the state of the sources from Git."""

import hashlib
import os
import subprocess
from pathlib import Path


def changed_files(since: str | None) -> list[str]:
    """Returns the files changed after `since`: by default the uncommitted ones, or else the last commit's."""
    if since:
        return _differing_from(_git("merge-base", since, "HEAD").strip())
    last_commit = ["show", "--format=", "--first-parent", "--name-only", "--no-renames", "-z"]
    return _differing_from("HEAD") or _paths(*last_commit)


def sources_id() -> str:
    """Returns the commit, followed by a hash of the uncommitted changes if there are any."""
    commit = _git("rev-parse", "--short=8", "HEAD").strip()
    paths = [Path(name) for name in _differing_from("HEAD")]
    digest = hashlib.sha256()
    for path in paths:
        digest.update(bytes(path) + b"\0" + (path.read_bytes() if path.is_file() else b"deleted"))
    return f"{commit}+{digest.hexdigest()[:8]}" if paths else commit


def _differing_from(commit: str) -> list[str]:
    tracked = _paths("diff", "--name-only", "--no-renames", "-z", commit, "--")
    return sorted(tracked + _paths("ls-files", "--others", "--exclude-standard", "-z"))


def _paths(*arguments: str) -> list[str]:
    return _git(*arguments).split("\0")[:-1]


def _git(*arguments: str) -> str:
    return os.fsdecode(subprocess.check_output(["git", *arguments]))
