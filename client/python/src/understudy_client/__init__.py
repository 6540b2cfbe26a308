"""Client for Understudy, a replicated state store. `Client` blocks, and `AsyncClient` is for asyncio."""

from ._asyncio import AsyncClient, AsyncNamespace, AsyncTransaction, AsyncTransactionHandle
from ._asyncio_lock import AsyncLock
from ._blocking import Client, Namespace, Transaction, TransactionHandle
from ._blocking_lock import Lock
from ._copy import apply_event
from ._cursor import Cursor
from ._errors import (
    InConflict,
    LockLost,
    NotApplied,
    OperationFailed,
    OutcomeExpired,
    OutcomeUnknown,
    Refused,
    Unavailable,
    UnderstudyError,
    UpdaterFailed,
)
from ._events import Change, ComponentChange, Gap, Loaded, ObjectChange, Page, Progress, Reset, Undo
from ._settings import Tls
from ._transact import Transacted
from ._updates import DELETE, KEEP, Modification
from ._values import Object, Position, Written

__all__ = [
    "DELETE",
    "KEEP",
    "AsyncClient",
    "AsyncLock",
    "AsyncNamespace",
    "AsyncTransaction",
    "AsyncTransactionHandle",
    "Change",
    "Client",
    "ComponentChange",
    "Cursor",
    "Gap",
    "InConflict",
    "Loaded",
    "Lock",
    "LockLost",
    "Modification",
    "Namespace",
    "NotApplied",
    "Object",
    "ObjectChange",
    "OperationFailed",
    "OutcomeExpired",
    "OutcomeUnknown",
    "Page",
    "Position",
    "Progress",
    "Refused",
    "Reset",
    "Tls",
    "Transacted",
    "Transaction",
    "TransactionHandle",
    "Unavailable",
    "UnderstudyError",
    "Undo",
    "UpdaterFailed",
    "Written",
    "apply_event",
]
