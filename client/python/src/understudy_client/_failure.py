"""The error of one attempt, and the rules of docs/reference/errors.md for it."""

from collections.abc import Mapping
from dataclasses import dataclass, field

ABOUT_REQUEST = {"FIELD_INVALID", "TOO_LARGE", "CROSS_SHARD", "REQUEST_ID_REUSED", "CLIENT_ID_REFUSED"}
ENDS_SESSION = {"REQUEST_EXPIRED", "CLIENT_ID_REFUSED"}
_FINAL = {
    *ABOUT_REQUEST,
    *ENDS_SESSION,
    "NAMESPACE_UNKNOWN",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "UNAUTHENTICATED",
    "PERMISSION_DENIED",
    "NOT_ALLOWED",
    "FORKED",
    "COMPACTED",
}
_TEMPORARY = {
    "NOT_PRIMARY",
    "STALE_EPOCH",
    "NOT_LEADER",
    "NO_LEASE",
    "STARTING",
    "STOPPING",
    "OVERLOADED",
    "COPY_BEHIND",
    "AWAITS_CONSENT",
    "IN_SYNC_TOO_FEW",
    "NO_MANAGER",
    "NO_PRIMARY",
    "PEER_UNREACHABLE",
    "DEADLINE_PASSED",
    "INTERNAL",
    "STORAGE_FULL",
    "STORAGE_FAILED",
    "STORAGE_CORRUPT",
    # Managers return this reason for calls that nodes serve.
    "UNIMPLEMENTED",
}
# Another node would not help with these failures, and new connections would add to an overload.
_NOT_ABOUT_NODE = {"OVERLOADED", "AWAITS_CONSENT"}
_TEMPORARY_CODES = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "INTERNAL"}


@dataclass(frozen=True)
class Failure:
    """A failed attempt. `reason` is empty if the error did not come from an Understudy server."""

    code: str
    message: str
    reason: str = ""
    metadata: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.reason or self.code}: {self.message}"

    @property
    def may_have_run(self) -> bool:
        """Whether this attempt may have run, regardless of other attempts."""
        return self.metadata.get("applied") != "no" and self.metadata.get("attempt") != "refused"

    @property
    def covers_all_attempts(self) -> bool:
        """Whether the error proves that no attempt of the request has run."""
        is_certain = self.metadata.get("applied") == "no" and "attempt" not in self.metadata
        return is_certain and self.reason in ABOUT_REQUEST

    @property
    def ends_call(self) -> bool:
        """Whether a retry within the call's timeout is pointless."""
        return self.is_final or self.metadata.get("lasting") == "true"

    @property
    def is_gap(self) -> bool:
        """Whether a position is no longer in the log."""
        return self.reason in ("FORKED", "COMPACTED")

    @property
    def is_about_node(self) -> bool:
        """Whether another node behind the same address might serve the request."""
        return not self.is_final and self.reason not in _NOT_ABOUT_NODE and self.code != "UNIMPLEMENTED"

    @property
    def is_final(self) -> bool:
        """Whether every node would refuse the request in the same way."""
        if not self.reason or self.reason in _TEMPORARY:
            return False
        # The status code decides only for reasons that are newer than this library.
        return self.reason in _FINAL or self.code not in _TEMPORARY_CODES


STREAM_ENDED = Failure("UNAVAILABLE", "the server ended the stream")
STREAM_SILENT = Failure("DEADLINE_EXCEEDED", "the server sends nothing on the stream")
