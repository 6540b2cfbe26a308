"""Attributes the instructions of a profile to the stages of a request.

A stage is defined by its entry points, mostly whole modules. Any other function, such as memcpy or a
decoder, is divided among the stages of its callers in proportion to the cost of their calls. The stages
therefore always add up to the total, and a renamed function can only move instructions between stages.
"""

import re
from collections import Counter, defaultdict

from callgrind import Profile

CLIENTS = "client connections"
PEERS = "messages between nodes"
PRIMARY = "primary"
SECONDARIES = "secondaries"
DRIVER = "rest of driver and core"
STORE = "store"
RUNTIME = "runtime"
STAGES = (CLIENTS, PEERS, PRIMARY, SECONDARIES, DRIVER, STORE, RUNTIME)
"""All stages, in the order of the table. RUNTIME has the instructions outside any entry point."""

_IGNORED = "ignored"

# The first match counts. A pattern is matched against the start of a function's path.
_ENTRY_POINTS = {
    _IGNORED: r"stepped_wait",
    PEERS: r"understudy_server::(peers|shard::delivery|data_node::services::replica)::"
    r"|hyper::proto::h2::client::",
    CLIENTS: r"understudy_runtime::listening::serve_on|tonic::transport::server::serve_connection"
    r"|hyper::proto::h2::server::H2Stream|understudy_server::data_node::(services::objects|etcd|http)::",
    PRIMARY: r"understudy_protocol::shard::primary::(write::|transactions::|.*::on_write\b)",
    SECONDARIES: r"understudy_protocol::shard::(secondary::.*::append|local::apply::append)",
    DRIVER: r"understudy_server::shard::driver::",
    STORE: r"understudy_store::(storage::writer|journal)::",
}
_PATTERNS = {stage: re.compile(f"<?(?:{pattern})") for stage, pattern in _ENTRY_POINTS.items()}

# Shares spread by at least one call level per pass, and cycles of calls converge geometrically.
_PASSES_MAX = 200
_SHARE_PRECISION = 1e-6

_ALLOCATOR = re.compile(r"_?mi_")
_ALLOCATION = re.compile(r"mi_(malloc|zalloc|calloc|realloc)")

Shares = dict[str, float]
"""The fraction of a function's instructions that belongs to each stage."""


def attribute(profile: Profile) -> tuple[dict[str, float], dict[str, float]]:
    """Returns the instructions of each stage, and the own instructions of each function."""
    shares = _shares(profile)
    stages = dict.fromkeys(STAGES, 0.0)
    functions: dict[str, float] = defaultdict(float)
    for function, cost in profile.own.items():
        for stage, share in shares[function].items():
            if stage != _IGNORED:
                stages[stage] += cost * share
                # Callgrind appends '2 to the name of a function that is already on the stack.
                functions[re.sub(r"'\d+$", "", function)] += cost * share
    return stages, functions


def allocations(profile: Profile) -> int:
    """Counts the calls that allocate or grow a block with mimalloc. RocksDB uses another allocator."""
    return sum(
        count
        for (caller, callee), count in profile.calls.items()
        if _ALLOCATION.match(callee) and not _ALLOCATOR.match(caller)
    )


def _entry_stage(function: str) -> str | None:
    return next((stage for stage, pattern in _PATTERNS.items() if pattern.match(function)), None)


def _shares(profile: Profile) -> dict[str, Shares]:
    callers: dict[str, Counter[str]] = defaultdict(Counter)
    callees: dict[str, list[str]] = defaultdict(list)
    for (caller, callee), cost in profile.inclusive.items():
        if cost and caller != callee:
            callers[callee][caller] = cost
            callees[caller].append(callee)
    functions = {*profile.own, *(function for call in profile.inclusive for function in call)}
    entries = {function: _entry_stage(function) for function in functions}
    shares = {function: {stage or RUNTIME: 1.0} for function, stage in entries.items()}
    inheriting = [function for function in callers if not entries[function]]
    # A caller usually costs more than its callees, so this order needs few passes.
    inheriting.sort(key=lambda function: -callers[function].total())
    outdated = set(inheriting)
    for _ in range(_PASSES_MAX):
        for function in filter(outdated.__contains__, inheriting):
            outdated.remove(function)
            old, new = shares[function], _average(callers[function], shares)
            shares[function] = new
            if any(abs(share - old.get(stage, 0.0)) > _SHARE_PRECISION for stage, share in new.items()):
                outdated.update(callees[function])
        if outdated.isdisjoint(inheriting):
            break
    return shares


def _average(callers: Counter[str], shares: dict[str, Shares]) -> Shares:
    average: Shares = defaultdict(float)
    total = callers.total()
    for caller, cost in callers.items():
        for stage, share in shares[caller].items():
            average[stage] += share * cost / total
    return average
