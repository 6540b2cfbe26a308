"""`transact` against a real cluster."""

import asyncio
import hashlib

import pytest
from fake_node import error, lose_response

from understudy_client import (
    AsyncClient,
    Client,
    OperationFailed,
    OutcomeUnknown,
    Refused,
    Transacted,
    Unavailable,
)
from understudy_client._generated.objects_pb2 import ExecuteRequest, ReadRequest


@pytest.fixture(scope="module")
def client(cluster):
    with Client(cluster.nodes, timeout=30) as client:
        client.create_namespace("ledger", mode="in_sync", shards=4, transactions=True)
        yield client


@pytest.fixture
def bank(client):
    return client.namespace("ledger")


@pytest.fixture
def proxied(proxy, bank):
    with Client(proxy.address, timeout=30, attempt_timeout=10, direct_routing=False) as client:
        yield client.namespace("ledger")


def pay(source, target):
    def function(handle):
        balance = handle.get(source).value
        if balance < 70:
            raise ValueError("too low")
        handle.add(source, -70).add(target, 70)
        return balance

    return function


def test_concurrent_functions_have_no_write_skew(cluster, bank, key):
    doctors = [f"{number}/{key[1:-1]}" for number in range(8)]

    async def main():
        async def leave(handle, doctor):
            if sum(map(bool, await asyncio.gather(*map(handle.get, doctors)))) > 1:
                handle.delete(doctor)

        async with AsyncClient(cluster.nodes, timeout=60) as client:
            ledger = client.namespace("ledger")
            await asyncio.gather(*(ledger.put(doctor, "on call") for doctor in doctors))
            calls = (ledger.transact(lambda handle, it=doctor: leave(handle, it)) for doctor in doctors)
            return await asyncio.gather(*calls)

    assert sum(result.written is None for result in asyncio.run(main())) == 1
    assert sum(map(bool, bank.get_many(doctors))) == 1


def test_reads_include_the_buffered_writes(bank, key):
    def function(handle):
        handle.append(key, "b").add(key, 2, name="n", ttl=600).put(key + "new", "x")
        return handle, handle.get_many([key, key + "new"]), handle.delete(key + "new").get(key + "new")

    position = bank.put(key, "a").position
    handle, (old, new), deleted = bank.transact(function).value
    assert (old.components, old.position) == ({b"": b"ab", b"n": 2}, position)
    assert (new.value, new.position, deleted) == (b"x", (0, 0), None)
    assert bank.get(key).components == old.components
    for use in (handle.get, handle.delete):
        with pytest.raises(RuntimeError, match="until its function returns"):
            use(key)
    with pytest.raises(OperationFailed, match="WRONG_KIND"):
        bank.transact(lambda handle: handle.add(key, 1).get(key))


@pytest.mark.parametrize("effect", ["returns", "raises", "writes an invalid key", "reads an invalid key"])
def test_nothing_comes_from_inconsistent_reads(bank, key, effect):
    def function(handle):
        if handle.get(key + "a") is None:
            bank.transaction().put(key + "a", "1").put(key + "b", "1").commit()
        if bool(handle.get(key + "a")) == bool(handle.get(key + "b")):
            return "consistent"
        if effect == "raises":
            raise ValueError
        if effect != "returns":
            (handle.delete if "writes" in effect else handle.get)("")

    assert bank.transact(function) == Transacted("consistent", None)


def test_a_failed_read_ends_the_call_even_if_the_function_catches_it(proxy, proxied, key):
    def function(handle):
        with pytest.raises(Refused):
            handle.get(key)
        handle.put(key, "x")

    proxy.script.append(error("PERMISSION_DENIED"))
    with pytest.raises(Refused):
        proxied.transact(function)
    assert list(map(type, proxy.requests)) == [ReadRequest]


@pytest.mark.parametrize("name", ["ledger", "shop"])
def test_a_key_takes_effect_once(client, key, name):
    namespace, accounts = client.namespace(name), (key + "a", key + "b")
    namespace.add(key + "a", 10)
    with pytest.raises(ValueError, match="too low"):
        namespace.transact(pay(*accounts), idempotency_key=key)
    namespace.add(key + "a", 90)
    assert namespace.transact(pay(*accounts), idempotency_key=key).value == 100
    for deposit in (0, 1000):
        namespace.add(key + "a", deposit)
        assert namespace.transact(pay(*accounts), idempotency_key=key) == Transacted(None, None, True)
    assert namespace.get(key + "b").value == 70


@pytest.mark.parametrize("is_keyed", [False, True])
def test_a_retry_learns_the_outcome_without_another_run(proxy, proxied, bank, key, is_keyed):
    bank.add(key + "a", 200)
    proxy.scripted_type = ExecuteRequest
    proxy.script.extend([lose_response, error("UNAUTHENTICATED")])
    with pytest.raises(OutcomeUnknown) as raised:
        proxied.transact(pay(key + "a", key + "b"), idempotency_key=key if is_keyed else None)
    for result in (raised.value.retry(), raised.value.retry()):
        assert (result.value, result.duplicate) == (200, False)
    assert bank.get(key + "b").value == 70


def test_a_probe_names_every_key_that_was_read(proxy, proxied, key):
    keys = [f"{number}/{key[1:-1]}".encode() for number in range(8)]
    assert proxied.transact(lambda it: it.get_many(keys), idempotency_key=key).value == [None] * 8
    probe = [request for request in proxy.requests if isinstance(request, ExecuteRequest)][-1]
    assert [condition.key for condition in probe.preconditions[:-1]] == keys


def test_a_server_without_first_applied_leaves_the_outcome_unknown(node, connect):
    node.script.append(error("REQUEST_ID_REUSED"))
    with pytest.raises(OutcomeUnknown):
        connect(node.address).namespace("shop").transact(lambda it: it.put("k", "v"), idempotency_key="K")
    (request,) = node.requests
    assert request.idempotency_key.decode() == hashlib.sha256(b"K").hexdigest() + "/1"
    assert request.preconditions[-1].key == bytes(16) + b"understudy/K"


def test_a_reused_key_reports_whether_the_first_write_applied(shop, key):
    for applied in (False, True):
        shop.transaction().if_at_least(key, 1 - applied).add(key, 1).commit(idempotency_key=f"{key}{applied}")
        with pytest.raises(Refused) as raised:
            shop.add(key, 2, idempotency_key=f"{key}{applied}")
        assert raised.value.first_applied is applied


def test_bad_functions_are_refused(bank, key):
    async def coroutine(handle):
        pass

    with pytest.raises(TypeError, match="AsyncClient"):
        bank.transact(coroutine)
    with pytest.raises(Refused, match="TOO_LARGE"):
        bank.transact(lambda handle: handle.get_many(map(str, range(1000))))
    with pytest.raises(Refused, match="FIELD_INVALID"):
        bank.transact(lambda handle: handle.put(b"\0", ""), idempotency_key=key)


def test_requests_name_the_site(node, connect):
    shop = connect(node.address, site="east").namespace("shop")
    shop.put("k", "v")
    shop.get("k")
    assert [request.site for request in node.requests] == ["east", "east"]
    with pytest.raises(ValueError, match="site"):
        connect(node.address, site="a\n")


def test_a_function_that_loops_on_inconsistent_reads_runs_again(bank, key):
    first, second, runs = f"{key}/a", f"{key}/b", []
    bank.put(first, second)

    def walk(handle):
        runs.append(None)
        link, links = handle.get(first), 0
        while link is not None:
            if len(runs) == 1 and links == 0:
                bank.transaction().delete(first).put(second, first).commit()
            link, links = handle.get(link.value), links + 1
        return links

    assert (bank.transact(walk).value, len(runs)) == (0, 2)


def test_a_waiter_leaves_an_object_that_is_no_lock_as_it_was(bank, key):
    bank.transaction().put(key, "1", name="zip").commit()
    with pytest.raises(Unavailable):
        bank.lock(key, timeout=1).acquire()
    assert bank.get(key).ttl is None


def test_concurrent_reads_may_add_keys_during_a_validation(cluster, bank, key):
    async def main():
        async def read(handle, number):
            for _ in range(4):
                await handle.get(key)
            await handle.get(f"{key}/{number}")

        async def function(handle):
            await handle.get(key), await handle.get(f"{key}/first")
            await asyncio.gather(*(read(handle, number) for number in range(400)))

        async with AsyncClient(cluster.nodes, timeout=60) as client:
            return await client.namespace("ledger").transact(function)

    assert asyncio.run(main()) == Transacted(None, None)


def test_a_function_can_raise_stop_iteration(bank):
    with pytest.raises(StopIteration):
        bank.transact(lambda handle: next(iter(())))
