"""The switch for the planted bugs. Each bug is a few lines under a comment that begins with `BUG`."""

import os
import sys
from typing import Literal, cast, get_args

Bug = Literal[
    "none",
    "no-sync",
    "early-ack",
    "replay-twice",
    "retry-twice",
    "stale-reads",
    "dirty-reads",
    "lost-replica",
    "false-failure",
    "lost-update",
    "write-skew",
    "stale-leader",
    "split-brain",
    "crash-loop",
    "stores-nothing",
    "stuck-queue",
    "stuck-lock",
    "locked-keys",
    "refused-cas",
    "read-only-replica",
    "starved-writes",
]

BUG = cast(Bug, os.environ.get("BUG", "none"))
if BUG not in get_args(Bug):
    sys.exit(f"there is no bug '{BUG}'; use one of {', '.join(get_args(Bug))}")
