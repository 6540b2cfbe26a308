"""Kills nodes, and then compares the stored data with the responses that the shoppers got."""

import json
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from understudy_client import Client

from faults import Node, shards, wait_for_recovery
from shopper import Shopper, wait_until
from store import NAMESPACES, PRICES, counter

THREADS = 4
VISITS_PER_THREAD_MAX = 5000
MELONS_PER_KILL = 10


def visit(shopper):
    def lose_response():
        time.sleep(random.uniform(0, 0.02))

    for _ in range(2):
        items = "apple", random.choice(["pear", "pear", "melon"])
        quantities = {item: random.randint(1, 3) for item in items}
        for item, quantity in quantities.items():
            shopper.add(item, quantity, random.choice([None, lose_response]))
        shopper.pay(quantities, random.choice([None, lose_response]))


@contextmanager
def load(urls, shoppers):
    """Runs visits in the background. Yields a function that waits for further complete visits."""
    stop = threading.Event()

    def run():
        for _ in range(VISITS_PER_THREAD_MAX):
            if stop.wait(0.05):
                return
            shopper = Shopper(urls)
            visit(shopper)
            shoppers.append(shopper)

    def wait_for_visits():
        goal = len(shoppers) + THREADS
        wait_until("more visits", lambda: len(shoppers) >= goal or any(thread.done() for thread in threads))
        assert not [thread.result() for thread in threads if thread.done()], "the load ended early"

    with ThreadPoolExecutor(THREADS) as pool:
        threads = [pool.submit(run) for _ in range(THREADS)]
        try:
            yield wait_for_visits
        finally:
            stop.set()
        for thread in threads:
            thread.result()


def kill_during_payment(node, shopper):
    """Kills the node between the first attempt of a payment and its retry through the other web process."""
    wanted = {(namespace, 0) for namespace in NAMESPACES}
    node.take_primaries(wanted)
    shopper.add("apple", 1)
    epochs = node.primaries()
    shopper.pay({"apple": 1}, lambda: node.signal(signal.SIGKILL))
    assert shopper.paid
    assert wanted <= set(epochs), f"{node.name} had lost a primary before the kill"
    wait_until(f"the failovers from {node.name}", lambda: wanted <= node.failed_over(epochs))


def check_carts(cluster, client, shoppers):
    for namespace in NAMESPACES:
        listed = cluster.command(f"conflicts list --namespace {namespace}")
        assert (listed["conflicts"], listed["unserved_shards"]) == ([], [])
    carts = client.namespace("carts").get_many(f"cart/{shopper.user.id}" for shopper in shoppers)
    for shopper, cart in zip(shoppers, carts, strict=True):
        assert Counter({item: counter(cart, item) for item in PRICES}) == shopper.added


def check_payments(orders, shoppers):
    """Checks that each acknowledged payment ran once and no other payment ran. Returns the sold items."""
    stored = {found.key.decode(): found for found in orders.scan()}
    sold = Counter()
    for shopper in shoppers:
        bought = sum((Counter(quantities) for quantities, _ in shopper.paid.values()), Counter())
        cents = sum(PRICES[item] * quantity for item, quantity in bought.items())
        account = stored.get(f"account/{shopper.user.id}")
        assert (counter(account, "orders"), counter(account, "cents")) == (len(shopper.paid), cents)
        assert [receipt["order"] - 1 for _, receipt in shopper.paid.values()] == list(range(len(shopper.paid)))
        prefix = f"order/{shopper.user.id}/"
        records = {key.removeprefix(prefix): json.loads(stored[key].value) for key in stored if key.startswith(prefix)}
        assert records == {key: quantities for key, (quantities, _) in shopper.paid.items()}
        sold += bought
    return sold


def test_each_node_is_killed_under_load(cluster, urls, client):
    orders, shoppers = client.namespace("orders"), []
    supplied = Counter({item: counter(orders.get("stock"), item) for item in PRICES})
    with load(urls, shoppers) as wait_for_visits:
        wait_for_visits()
        for member in cluster.nodes:
            # Shoppers compete for the last melons around each kill.
            orders.add("stock", MELONS_PER_KILL, name="melon")
            supplied["melon"] += MELONS_PER_KILL
            shoppers.append(shopper := Shopper(urls))
            kill_during_payment(Node(cluster, member), shopper)
            wait_for_visits()
            wait_for_recovery(cluster)
        while not any(shopper.declined for shopper in shoppers):
            wait_for_visits()

    check_carts(cluster, client, shoppers)
    sold, stock = check_payments(orders, shoppers), orders.get("stock")
    for item in PRICES:
        assert counter(stock, item) == supplied[item] - sold[item] >= 0
    receipts = [receipt for shopper in shoppers for _, receipt in shopper.paid.values()]
    # The first response that a shopper read is a repetition only if an attempt had run before it.
    recovered = sum(receipt["repeated"] for receipt in receipts)
    assert recovered, "no retry recovered a lost response"
    declined = sum(shopper.declined for shopper in shoppers)
    print(f"{len(receipts)} payments, {recovered} recovered by a retry, {declined} declined; sold: {dict(sold)}")


def test_cut_off_additions_are_merged(cluster, urls, client):
    """A kill on loopback rarely cuts off a write, so this test keeps the secondaries from receiving one."""
    primary, *secondaries = (Node(cluster, member) for member in cluster.nodes)
    shopper, carts = Shopper(urls), client.namespace("carts")
    key = f"cart/{shopper.user.id}"
    shopper.add("apple", 1)
    cart_shards = {name for name in shards(cluster) if name[0] == "carts"}
    primary.take_primaries(cart_shards)
    epochs = primary.primaries()
    try:
        try:
            for node in secondaries:
                node.signal(signal.SIGSTOP)
            # A login would wait for the secondaries, so the test writes to the cart itself.
            with Client(cluster.endpoints[0], timeout=60) as direct:
                direct.namespace("carts").add(key, 10, name="apple", idempotency_key=key)
            shopper.added["apple"] += 10
            primary.signal(signal.SIGSTOP)
        finally:
            for node in secondaries:
                node.signal(signal.SIGKILL)
        wait_until("a failover", lambda: cart_shards <= primary.failed_over(epochs))
        assert counter(carts.get(key), "apple") == 1, "the addition was not cut off"
        carts.add(key, 100, name="apple")
        shopper.added["apple"] += 100
    finally:
        primary.signal(signal.SIGKILL)
    wait_for_recovery(cluster)
    check_carts(cluster, client, [shopper])
    assert shopper.request("/").json["cart"]["apple"] == 111
