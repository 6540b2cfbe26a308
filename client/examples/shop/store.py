"""The shop's data in Understudy. A web process keeps no state, so any process can serve any request."""

import hashlib
import json
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

from understudy_client import Client, Object

# Each namespace is created with these flags.
NAMESPACES = {
    # A failover must not undo a logout.
    "sessions": "--mode in_sync --shards 3",
    # Additions commute, so an orphaned addition is merged instead of becoming a conflict.
    "carts": "--mode lazy --cut-off merge --shards 3",
    # No operator should decide about a rate limit, so an orphan is discarded.
    "limits": "--mode lazy --cut-off discard --shards 3",
    # A payment changes the stock and an account in one transaction, which needs them in one shard.
    "orders": "--mode in_sync --shards 1",
}
PRICES = {"apple": 40, "pear": 55, "melon": 300}
INITIAL_STOCK = {"apple": 100_000, "pear": 100_000, "melon": 10}


@dataclass(frozen=True)
class Limits:
    session_seconds: int = 1800
    window_seconds: int = 60
    writes_per_window: int = 30


@dataclass(frozen=True)
class User:
    name: str

    @property
    def id(self) -> str:
        """A hash of the name. Keys contain the id, because a name may contain separators and braces."""
        return hashlib.sha256(self.name.encode()).hexdigest()[:32]


@dataclass(frozen=True)
class Overview:
    user: str
    cart: dict[str, int]
    stock: dict[str, int]
    orders: int
    paid_cents: int


@dataclass(frozen=True)
class Receipt:
    order: int
    cents: int
    repeated: bool


class Declined(Exception):
    """The payment has not run, and will never run under its idempotency key."""


class Store:
    def __init__(self, client: Client, limits: Limits) -> None:
        self._limits = limits
        self._sessions = client.namespace("sessions")
        self._carts = client.namespace("carts")
        self._rates = client.namespace("limits")
        self._orders = client.namespace("orders")

    def log_in(self, user: User) -> str:
        token = secrets.token_hex(16)
        self._sessions.put(f"session/{token}", user.name, ttl=self._limits.session_seconds)
        return token

    def log_out(self, token: str) -> None:
        self._sessions.delete(f"session/{token}")

    def user_of(self, token: str) -> User | None:
        session = self._sessions.get(f"session/{token}")
        return User(session.value.decode()) if session and isinstance(session.value, bytes) else None

    def admit(self, user: User) -> bool:
        """Counts a write against the user's rate limit. The first write of a window starts its time."""
        key = f"rate/{user.id}"
        attempt = self._rates.transaction().if_at_most(key, self._limits.writes_per_window - 1)
        return attempt.add(key, 1, ttl=self._limits.window_seconds).commit().applied

    def add_to_cart(self, user: User, key: str, item: str, quantity: int) -> None:
        # The write has no condition, because a write with a condition is never merged.
        self._carts.add(f"cart/{user.id}", quantity, name=item, idempotency_key=f"{user.id}:{key}")

    def overview(self, user: User) -> Overview:
        # The cart is the difference between the added and the bought items. So a payment empties the
        # cart without a second write, which could not be in the same transaction.
        added = self._carts.get(f"cart/{user.id}")
        stock, account = self._orders.get_many(["stock", f"account/{user.id}"])
        return Overview(
            user=user.name,
            cart={item: max(0, counter(added, item) - counter(account, item)) for item in PRICES},
            stock={item: counter(stock, item) for item in PRICES},
            orders=counter(account, "orders"),
            paid_cents=counter(account, "cents"),
        )

    def pay(self, user: User, key: str, quantities: Mapping[str, int], orders_seen: int | None) -> Receipt:
        """Takes the items from the stock, and charges the user's account.

        The transaction depends only on the arguments, because a retry must have the same content.
        `orders_seen` keeps an outdated page, which has another key, from buying the same cart again.
        """
        account, items = f"account/{user.id}", sorted(quantities.items())
        cents = sum(PRICES[item] * quantity for item, quantity in items)
        payment = self._orders.transaction().add(account, 1, name="orders").add(account, cents, name="cents")
        payment.put(f"order/{user.id}/{key}", json.dumps(dict(items)))
        for item, quantity in items:
            payment.if_at_least("stock", quantity, name=item)
            payment.add("stock", -quantity, name=item).add(account, quantity, name=item)
        if orders_seen is not None:
            payment.if_at_most(account, orders_seen, name="orders")

        written = payment.commit(idempotency_key=f"{user.id}:{key}")
        if written.failed_condition == len(items):
            raise Declined("You have paid another order since this page was loaded.")
        if written.failed_condition is not None:
            raise Declined(f"The stock of {items[written.failed_condition][0]} is too low.")
        order = written.results[0]
        assert isinstance(order, int)
        return Receipt(order, cents, written.duplicate)


def counter(found: Object | None, name: str) -> int:
    value = found.get(name) if found else None
    return value if isinstance(value, int) else 0
