"""Clocks that test frameworks, such as freezegun and time-machine, do not replace."""

import importlib.machinery
import importlib.util
import sys
import time
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import Any

# freezegun replaces every reference to the functions of `time`, but not those of a second instance.
_spec: Any = importlib.machinery.BuiltinImporter.find_spec("time")
_time = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(_time)

monotonic: Callable[[], float] = _time.monotonic


def wall() -> float:
    """Returns the Unix time. Unlike `monotonic`, it advances while the machine is suspended."""
    return float((_time_machine() or _time).time())


def is_faked() -> bool:
    """Whether `time.time`, from which grpcio computes its deadlines, has been replaced."""
    return not isinstance(time.time, BuiltinFunctionType) or _time_machine() is not None


def _time_machine() -> Any:
    """time-machine changes the functions themselves. While it does, this returns the real ones."""
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    return hatch.time if hatch is not None and hatch.is_travelling() else None
