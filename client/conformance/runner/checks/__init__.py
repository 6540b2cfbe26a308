"""The list of checks. Each is a function that runs one trial, and raises `Violation` if the client fails."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from ..driver import Client
from ..trial import Trial
from . import (
    connections,
    expiry,
    failover,
    follower,
    functions,
    functions_under_kills,
    keys,
    locks,
    lost_responses,
    mirror,
    modify,
    namespaces,
    outcomes,
    progress,
    reasons,
    sessions,
    tags,
    transactions,
    values,
    workers,
)


@dataclass(frozen=True)
class Check:
    label: str
    title: str
    run: Callable[[Trial], Awaitable[None]]
    excludes: Callable[[Client], str | None] = lambda _: None
    """Returns the reason why the check cannot apply to a client, or None."""

    def matches(self, label: str) -> bool:
        return label in (self.label, self.label.rstrip("abcd"))


def _without_sessions(client: Client) -> str | None:
    return "plain HTTP has no session, and the application chooses its keys" if client.speaks_http else None


def _without_cancellation(client: Client) -> str | None:
    return "plain HTTP has no library that could classify a cancelled call" if client.speaks_http else None


def _without_forks(client: Client) -> str | None:
    return _without_sessions(client) or (None if client.forks else "its runtime cannot continue after a fork")


def _without_library(client: Client) -> str | None:
    return (
        "the call belongs to the libraries, and plain HTTP does not have it" if client.speaks_http else None
    )


def _without_connections(client: Client) -> str | None:
    return "with plain HTTP, the application manages its connections" if client.speaks_http else None


def _without_silence_limit(client: Client) -> str | None:
    why = "its limit of silence includes the keepalive timeout, which the driver sets to 200 s"
    return why if client.name == "rust" else _without_connections(client)


LOST_RESPONSE = Check("1a", "a lost or late response", lost_responses.retried_by_the_client)
WORKERS = Check("20", "a lock and a queue under kills and partitions", workers.under_faults, _without_library)

CHECKS = [
    LOST_RESPONSE,
    Check("1b", "a lost response, and 20,000 other writes", lost_responses.retried_much_later),
    Check("1c", "a stream breaks with writes in flight", lost_responses.broken_stream, _without_library),
    Check("2a", "a killed primary, lazy", partial(failover.under_load, "lazy", freezes=False)),
    Check("2b", "a killed primary, in_sync", partial(failover.under_load, "in_sync", freezes=False)),
    Check("2c", "a frozen primary, lazy", partial(failover.under_load, "lazy", freezes=True)),
    Check("2d", "a frozen primary, in_sync", partial(failover.under_load, "in_sync", freezes=True)),
    Check("3", "every reason, alone and after an unknown attempt", reasons.every_reason),
    Check("4a", "a write that is not applied has no effect", outcomes.not_applied),
    Check("4b", "a cancelled write is unknown", outcomes.cancelled, _without_cancellation),
    Check("5", "answered_upto never passes an open request", sessions.answered_upto, _without_sessions),
    Check("6a", "a closed session fails at most one write", sessions.closed, _without_sessions),
    Check("6b", "clocks at +2 h and -30 h", sessions.wrong_clocks, _without_sessions),
    Check("7a", "threads and tasks never share an id", sessions.threads, _without_sessions),
    Check("7b", "forked processes never share an id", sessions.forks, _without_forks),
    Check("8a", "one key from several processes and languages", keys.shared),
    Check("8b", "a key after its age", keys.aged),
    Check("9a", "binary keys, tags, empty values, 64-bit counters", values.extremes),
    Check("9b", "epochs above 2^32", values.high_epochs),
    Check("9c", "a record of 16 MiB", values.largest_record),
    Check("10", "a follower ends with the objects of a scan", follower.converges),
    Check("11", "expiry through a failover and a restore", expiry.survives),
    Check("12", "transactions and reads across shards", transactions.across_shards),
    Check("13a", "a mirror under writes, resumed and trimmed", mirror.under_writes, _without_library),
    Check("13b", "a mirror whose page a failover cuts off", mirror.through_failover, _without_library),
    Check("14a", "a quiet follower saves its progress", progress.quiet_follower, _without_library),
    Check("14b", "a watch reports its start", progress.start_of_watch),
    Check("15a", "a broken node behind a balancer", connections.behind_balancer, _without_connections),
    Check("15b", "a silent watch behind a balancer", connections.silent_watch, _without_silence_limit),
    Check("15c", "proxy variables are ignored", connections.ignores_proxies, _without_connections),
    Check("15d", "a client names its site", connections.names_its_site, _without_library),
    Check("16", "modify sets, keeps and deletes", modify.same_everywhere, _without_library),
    Check("17", "a tag needs only its own shard", tags.need_one_shard),
    Check("18", "creating and deleting namespaces", namespaces.created_and_deleted, _without_library),
    Check("19a", "a lock excludes, renews, and does not poll", locks.held, _without_library),
    Check("19b", "a lock expires, and its holder notices", locks.lost, _without_library),
    Check("19c", "a lock serves its waiters in order", locks.queued, _without_library),
    WORKERS,
    Check("21a", "a function sees one state", functions.consistent, _without_library),
    Check("21b", "a function with a key, across shards", partial(functions.once, True), _without_library),
    Check("21c", "a function with a key, in one shard", partial(functions.once, False), _without_library),
    Check("22", "functions under kills", functions_under_kills.strictly_serializable, _without_library),
]
