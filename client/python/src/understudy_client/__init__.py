"""Client for Understudy, a replicated state store. `Client` blocks, and `AsyncClient` is for asyncio."""

from ._asyncio import AsyncClient, AsyncNamespace, AsyncTransaction
from ._blocking import Client, Namespace, Transaction
from ._cursor import Cursor
from ._errors import (
    InConflict,
    NotApplied,
    OperationFailed,
    OutcomeExpired,
    OutcomeUnknown,
    Refused,
    Unavailable,
    UnderstudyError,
    UpdaterFailed,
)
from ._events import Change, ComponentChange, Gap, ObjectChange, Undo
from ._settings import Tls
from ._values import Object, Position, Written

__all__ = [
    "AsyncClient",
    "AsyncNamespace",
    "AsyncTransaction",
    "Change",
    "Client",
    "ComponentChange",
    "Cursor",
    "Gap",
    "InConflict",
    "Namespace",
    "NotApplied",
    "Object",
    "ObjectChange",
    "OperationFailed",
    "OutcomeExpired",
    "OutcomeUnknown",
    "Position",
    "Refused",
    "Tls",
    "Transaction",
    "Unavailable",
    "UnderstudyError",
    "Undo",
    "UpdaterFailed",
    "Written",
]
