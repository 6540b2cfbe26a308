# Generated from _asyncio.py by generate_blocking.py. Do not edit.
"""The blocking API."""

from collections.abc import Callable, Generator, Iterable
from typing import Literal, TypeVar, overload

from . import _mirror, _namespaces, _reads, _streams, _transact, _updates, _writes
from ._blocking_driver import BlockingDriver
from ._blocking_lock import Lock
from ._builder import Builder
from ._core import Core, Scope
from ._cursor import Cursor
from ._events import Change, Gap, MirrorEvent, Progress, Undo
from ._settings import Settings, Tls
from ._transaction_run import Run
from ._ttl import Ttl
from ._values import Data, Object, Written

T = TypeVar("T")


class Client:
    """A client of one cluster. It connects at its first call, and threads can share it.

    `endpoints` are the public addresses of nodes. `timeout` limits a call with all its retries, and
    `attempt_timeout` limits the first attempt, both in seconds. Servers of other clusters than
    `cluster_id` refuse the client. By default, the client takes this id from the first response.

    With `direct_routing`, a request goes straight to its shard's primary if the client can reach the address
    that this node advertises. Without it, the client connects only to `endpoints`.

    `site` names the client's site. By default, a request counts for the site of the node that receives it.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: float = 10,
        attempt_timeout: float = 2,
        tls: Tls | None = None,
        token: str | None = None,
        cluster_id: str | None = None,
        direct_routing: bool = True,
        site: str | None = None,
    ) -> None:
        self._core = Core(
            Settings(endpoints, timeout, attempt_timeout, tls, token, cluster_id, direct_routing, site)
        )
        self._driver = BlockingDriver(self._core)

    def namespace(self, name: str, *, timeout: float | None = None) -> "Namespace":
        """Returns a handle for an existing namespace. `timeout` overrides the client's timeout."""
        return Namespace(self._driver, Scope(self._core, name, timeout))

    def create_namespace(
        self,
        name: str,
        *,
        mode: _namespaces.Mode | None = None,
        shards: int | None = None,
        copies: int | None = None,
        min_in_sync: int | None = None,
        transactions: bool = False,
        if_not_exists: bool = False,
    ) -> "Namespace":
        """Creates a namespace, and returns its handle once every shard has a primary.

        None selects the servers' default. With `if_not_exists`, a namespace with the same name and the same
        settings is not an error.
        """
        handle = self.namespace(name)
        policy = _namespaces.policy(mode, transactions, shards=shards, copies=copies, min_in_sync=min_in_sync)
        return self._driver.run(_namespaces.create(handle._scope, policy, if_not_exists, handle))

    def delete_namespace(self, name: str, *, if_exists: bool = False) -> bool:
        """Deletes a namespace with all its objects, and returns whether it existed.

        An absent namespace is an error, unless `if_exists` is set.
        """
        return self._driver.run(_namespaces.delete(Scope(self._core, name, None), if_exists))

    def close(self) -> None:
        """Releases all locks, ends all loops, and disconnects. Running calls finish their attempt."""
        self._driver.close()

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class Namespace:
    """The objects of one namespace. Every read is linearizable within its shard."""

    def __init__(self, driver: BlockingDriver, scope: Scope) -> None:
        self._driver = driver
        self._scope = scope

    def get(self, key: Data) -> Object | None:
        """Returns the object, or None if it is absent."""
        return self._driver.run(_reads.get(self._scope, key, self._scope.deadline()))

    def get_many(self, keys: Iterable[Data]) -> list[Object | None]:
        """Returns the objects in the order of the keys, as a snapshot if the namespace has transactions."""
        return self._driver.run(_reads.get_many(self._scope, keys))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        name: Data | None = None,
        ttl: Ttl | None = None,
        idempotency_key: Data | None = None,
    ) -> Written:
        """Replaces the object by a plain value, or sets only the named component.

        `ttl` sets the object's time to live. Without it, a replaced object never expires, and a named
        component leaves the time unchanged.
        """
        builder = Builder().put(key, value, name=name, ttl=ttl)
        return self._driver.run(_writes.commit(self._scope, builder, idempotency_key))

    def delete(self, key: Data, *, name: Data | None = None, idempotency_key: Data | None = None) -> Written:
        """Removes the object, or only the named component. An absent object is not an error."""
        builder = Builder().delete(key, name=name)
        return self._driver.run(_writes.commit(self._scope, builder, idempotency_key))

    @overload
    def add(
        self,
        key: Data,
        delta: int,
        *,
        name: Data = "",
        ttl: Ttl | None = None,
        idempotency_key: Data | None = None,
        no_result: Literal[False] = False,
    ) -> int: ...

    @overload
    def add(
        self,
        key: Data,
        delta: int,
        *,
        name: Data = "",
        ttl: Ttl | None = None,
        idempotency_key: Data | None = None,
        no_result: bool,
    ) -> int | None: ...

    def add(
        self,
        key: Data,
        delta: int,
        *,
        name: Data = "",
        ttl: Ttl | None = None,
        idempotency_key: Data | None = None,
        no_result: bool = False,
    ) -> int | None:
        """Adds to a counter, and returns the new value. An absent counter is 0.

        `ttl` applies only if the object has no time to live yet, so later additions do not prolong it.

        With `no_result`, it returns None, and does not wait for transactions that add in the same way.
        A retry gets the first result, whichever value `no_result` has.
        """
        builder = Builder().add(key, delta, name=name, ttl=ttl, no_result=no_result)
        result = self._driver.run(_writes.first_result(self._scope, builder, idempotency_key))
        return None if result is None else int(result)

    def expire(
        self, key: Data, ttl: Ttl, *, only_if_unset: bool = False, idempotency_key: Data | None = None
    ) -> bool:
        """Sets or renews the object's time to live, and returns whether the object exists."""
        builder = Builder().expire(key, ttl, only_if_unset=only_if_unset)
        return bool(self._driver.run(_writes.first_result(self._scope, builder, idempotency_key)))

    def persist(self, key: Data, *, idempotency_key: Data | None = None) -> bool:
        """Removes the object's time to live, and returns whether the object exists."""
        builder = Builder().persist(key)
        return bool(self._driver.run(_writes.first_result(self._scope, builder, idempotency_key)))

    def update(
        self, key: Data, function: _updates.Updater, *, name: Data = "", ttl: Ttl | None = None
    ) -> bytes | None:
        """Atomically replaces a value by `function(value)`, and returns the new value.

        None stands for an absent value, as the argument and as the result. The function is called again
        if another client has changed the object meanwhile, so it should have no side effects.
        The object keeps its expiry time, unless `ttl` sets a new one.

        Prefer `modify`, which has the same meaning in all libraries.
        """
        return self._driver.run(_updates.update(self._scope, key, function, name, ttl))

    def modify(
        self, key: Data, function: _updates.Modifier, *, name: Data = "", ttl: Ttl | None = None
    ) -> Written | None:
        """Atomically changes an object as `function(object)` says. The argument is None if it is absent.

        The function returns the new plain value, or the new value of the component `name`. Other components
        and the expiry time stay, unless `ttl` sets a new one. It can also return `DELETE`, which deletes the
        object, or `KEEP`, which writes nothing and makes the result None. The function is called again if
        another client has changed the object meanwhile, so it should have no side effects.

        The new value of a counter is an `int`. A value of the other kind than the stored one is refused.
        """
        return self._driver.run(_updates.modify(self._scope, key, function, name, ttl))

    def transact(
        self,
        function: Callable[["TransactionHandle"], T],
        *,
        idempotency_key: Data | None = None,
        timeout: float | None = None,
    ) -> _transact.Transacted[T]:
        """Runs `function(handle)` as one transaction. The handle reads objects, and buffers writes.

        The writes are committed if nothing that was read has changed. Otherwise the function runs again, so
        it should have no side effects. Its result or exception counts only if its reads were consistent.
        Of all calls with one `idempotency_key`, at most one takes effect, and the later ones get `duplicate`.
        """
        scope = self._scope if timeout is None else Scope(self._scope.core, self._scope.name, timeout)

        def start(deadline: float) -> TransactionHandle:
            return TransactionHandle(self._driver, scope, deadline)

        return self._driver.run(_transact.transact(scope, start, function, idempotency_key))

    def lock(self, key: Data, ttl: Ttl = 10, timeout: float | None = None) -> Lock:
        """Returns a lock for `with` or `acquire`. It needs a namespace in the mode `in_sync`.

        If the holder dies, the lock is free after `ttl`. `timeout` limits the wait in seconds: None waits for
        ever, and 0 tries once. The lock is not reentrant. Waiters get it in the order of their arrival.
        """
        return Lock(self._driver, self._scope, key, ttl, timeout)

    def transaction(self) -> "Transaction":
        """Starts to build an atomic write. Keys of several shards need a namespace with transactions."""
        return Transaction(self._driver, self._scope)

    def scan(
        self,
        prefix: Data = "",
        *,
        start: Data = "",
        end: Data = "",
        limit: int | None = None,
        reverse: bool = False,
    ) -> Generator[Object, None, None]:
        """Yields the objects with the prefix in key order, from `start` and before `end`.

        `reverse` yields the same range from its highest key downwards.
        """
        return self._driver.iterate(_reads.scan(self._scope, prefix, start, end, limit, reverse))

    def count(self, prefix: Data = "", *, start: Data = "", end: Data = "") -> int:
        """Counts the keys that `scan` would yield. The count is not a snapshot."""
        return self._driver.run(_reads.count(self._scope, prefix, start, end))

    def cursor(self, prefix: Data = "") -> Cursor:
        """Returns a cursor after all writes so far, for a watch or a follower of this prefix."""
        return self._driver.run(_reads.cursor(self._scope, prefix))

    def mirror(self, prefix: Data = "", cursor: Cursor | None = None) -> Generator[MirrorEvent, None, None]:
        """Yields the objects with the prefix, and then their changes.

        A copy that applies every event stays correct, and can resume from the cursor of any event.
        """
        plan = _mirror.mirror(self._scope, prefix, cursor)
        return self._driver.iterate(_streams.until_closed(self._scope, plan))

    @overload
    def watch(
        self, prefix: Data = "", cursor: Cursor | None = None, *, progress: Literal[False] = False
    ) -> Generator[Change | Gap, None, None]: ...

    @overload
    def watch(
        self, prefix: Data = "", cursor: Cursor | None = None, *, progress: bool
    ) -> Generator[Change | Gap | Progress, None, None]: ...

    def watch(
        self, prefix: Data = "", cursor: Cursor | None = None, *, progress: bool = False
    ) -> Generator[Change | Gap, None, None]:
        """Yields the changes of keys with the prefix, after the cursor or from the start of the loop.

        `progress` adds `Progress` events. The first event is then one that says that the watch has begun.
        """
        plan = _streams.watch(self._scope, prefix, cursor, progress)
        return self._driver.iterate(_streams.until_closed(self._scope, plan))

    @overload
    def follow(
        self,
        cursor: Cursor | None = None,
        *,
        prefix: Data = "",
        shards: Iterable[int] | None = None,
        progress: Literal[False] = False,
        all_parts: bool = False,
    ) -> Generator[Change | Undo | Gap, None, None]: ...

    @overload
    def follow(
        self,
        cursor: Cursor | None = None,
        *,
        prefix: Data = "",
        shards: Iterable[int] | None = None,
        progress: bool,
        all_parts: bool = False,
    ) -> Generator[Change | Undo | Gap | Progress, None, None]: ...

    def follow(
        self,
        cursor: Cursor | None = None,
        *,
        prefix: Data = "",
        shards: Iterable[int] | None = None,
        progress: bool = False,
        all_parts: bool = False,
    ) -> Generator[Change | Undo | Gap, None, None]:
        """Yields the changes in the logs of all or some shards, after the cursor or from the first record.

        `all_parts` adds the parts of applied transactions across shards that change nothing.
        `progress` adds a `Progress` event whenever the cursor advances without a change.
        """
        plan = _streams.follow(self._scope, cursor, prefix, shards, progress, all_parts)
        return self._driver.iterate(_streams.until_closed(self._scope, plan))


class Transaction(Builder):
    """An atomic write. Its methods add conditions and operations, and `commit` sends them."""

    def __init__(self, driver: BlockingDriver, scope: Scope) -> None:
        super().__init__()
        self._driver = driver
        self._scope = scope

    def commit(self, *, idempotency_key: Data | None = None) -> Written:
        """Runs the transaction. A condition that does not hold is not an error; see `Written.applied`."""
        return self._driver.run(_writes.commit(self._scope, self._copy(), idempotency_key))


class TransactionHandle(Run):
    """The argument of the function of `transact`. Reads include the writes that it has buffered."""

    def __init__(self, driver: BlockingDriver, scope: Scope, deadline: float) -> None:
        super().__init__(scope, deadline)
        self._driver = driver

    def get(self, key: Data) -> Object | None:
        """Returns the object, or None if it is absent."""
        return (self.get_many([key]))[0]

    def get_many(self, keys: Iterable[Data]) -> list[Object | None]:
        """Returns the objects in the order of the keys, with one request."""
        return self._driver.run(self._get_many(keys))
