"""A real cluster for tests, with any test framework. The pytest fixture `understudy` is a `Fixture`."""

import base64
import uuid

from . import _dev_cluster, _writes
from ._asyncio import AsyncClient
from ._blocking import Client, Namespace
from ._namespaces import Mode
from ._values import Data, to_bytes

__all__ = ["Fixture"]

# A failover takes longer on a busy test machine.
_TIMEOUT = 30


class Fixture:
    """A new namespace on a healthy local cluster. `close` deletes the namespace.

    All fixtures of a process share one cluster, which starts with the first one and stops with the process.
    `transactions` is on by default in the mode `in_sync`.
    """

    def __init__(
        self,
        *,
        mode: Mode = "in_sync",
        shards: int = 4,
        copies: int | None = None,
        transactions: bool | None = None,
    ) -> None:
        self._cluster = _dev_cluster.shared()
        self._cluster.command("heal")
        self._is_closed = False
        self.endpoints: list[str] = list(self._cluster.endpoints)
        """The addresses of the nodes."""
        self.name: str = f"test-{uuid.uuid4().hex}"
        """The name of the namespace."""
        self.client: Client = Client(self.endpoints, timeout=_TIMEOUT)
        transactions = mode == "in_sync" if transactions is None else transactions
        # The default is two replicas in sync.
        min_in_sync = 1 if mode == "in_sync" and copies == 1 else None
        try:
            self.namespace: Namespace = self.client.create_namespace(
                self.name,
                mode=mode,
                shards=shards,
                copies=copies,
                min_in_sync=min_in_sync,
                transactions=transactions,
            )
        except BaseException:
            self.client.close()
            raise

    def async_client(self) -> AsyncClient:
        """Returns a new asyncio client. Use it with `async with`, and pass `name` to its `namespace`."""
        return AsyncClient(self.endpoints, timeout=_TIMEOUT)

    def kill_primary(self, key: Data) -> str:
        """Kills the node that is the primary of the key's shard, and returns its name.

        The call does not wait for the failover. The node restarts after 3 s.
        """
        encoded = base64.b64encode(to_bytes("key", key)).decode()
        return str(self._cluster.command("kill_primary", namespace=self.name, key=encoded)["killed"])

    def lose_next_response(self, key: Data | None = None) -> None:
        """Makes the next write to the namespace run, and then raise `OutcomeUnknown`.

        That applies to all clients in this process, but not to the writes of locks. Each call loses one
        more response. With `key`, only a write that names this key counts, and background work does not.
        """
        _writes.responses_to_lose.append((self.name, None if key is None else to_bytes("key", key)))

    def check(self) -> None:
        """Raises `AssertionError` if no write has followed `lose_next_response`."""
        if _writes.take_response_to_lose(self.name):
            raise AssertionError("lose_next_response() was called, but no write of this process followed")

    def close(self) -> None:
        """Closes `client`, and deletes the namespace."""
        while _writes.take_response_to_lose(self.name):
            pass
        self.client.close()
        if not self._is_closed:
            self._is_closed = True
            with Client(self.endpoints, timeout=_TIMEOUT) as client:
                client.delete_namespace(self.name, if_exists=True)

    def __enter__(self) -> "Fixture":
        return self

    def __exit__(self, exception_type: object, *exception: object) -> None:
        """Calls `check` unless the block has failed, and then `close`."""
        try:
            if exception_type is None:
                self.check()
        finally:
            self.close()
