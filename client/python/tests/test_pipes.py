"""Concurrent reads and writes, which share a stream. The limit of calls in flight."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
from fake_node import APPLIED, hang
from routing_support import eventually

from understudy_client import AsyncClient, Client, OutcomeUnknown, Refused, Unavailable, _pipe, _turns

OPTIONS = {"timeout": 60, "attempt_timeout": 60, "direct_routing": False}


def accept(batch, context):
    return [{"tag": item.tag, "executed": APPLIED} for item in batch.items]


def refuse(reason, code):
    failure = {"code": code.value[0], "reason": reason, "metadata": {"applied": "no"}}
    return lambda batch, context: [{"tag": item.tag, "failure": failure} for item in batch.items]


@pytest.fixture(autouse=True)
def patient_pipes(monkeypatch):
    for module in ("_asyncio_pipe", "_blocking_pipe"):
        monkeypatch.setattr(f"understudy_client.{module}.ACCEPT_SECONDS_MAX", 60)


@pytest.fixture(params=[Client, AsyncClient])
def busy(request, node):
    """Returns a function that makes calls of one client, while its first call waits for the node."""
    loop, ended = asyncio.new_event_loop(), threading.Event()

    def run(result):
        is_async = asyncio.iscoroutine(result)
        return asyncio.run_coroutine_threadsafe(result, loop).result() if is_async else result

    node.on_batch = accept
    node.script.append(lambda context, respond: ended.wait() and respond())
    client = request.param(node.address, **OPTIONS)
    with ThreadPoolExecutor(2) as threads:
        threads.submit(loop.run_forever)
        first = threads.submit(lambda: run(client.namespace("shop").get("first")))
        node.called.wait()
        yield lambda call, timeout=None: run(call(client.namespace("shop", timeout=timeout)))
        ended.set()
        first.result()
        run(client.close())
        loop.call_soon_threadsafe(loop.stop)
    loop.close()


def put(shop):
    return shop.put("k", "v")


def test_the_calls_of_one_turn_share_messages_within_the_limits(node, monkeypatch):
    async def main():
        async with AsyncClient(node.address, **OPTIONS) as client:
            shop = client.namespace("shop")
            for count, size in ((100, 1), (30, 60_000)):
                await asyncio.gather(*(shop.put("k", bytes(size)) for _ in range(1 + count)))

    monkeypatch.setattr(_pipe, "BATCH_ITEMS_MAX", 64)
    node.on_batch = accept
    asyncio.run(main())
    assert [len(batch.items) for batch in node.batches] == [64, 36, 18, 12]
    assert all(batch.sent_us and 0 < batch.items[0].execute.deadline_ms <= 48_000 for batch in node.batches)


def test_a_write_on_a_broken_stream_is_retried_under_its_id(node, busy):
    node.on_batch = lambda batch, context: context.abort(grpc.StatusCode.UNAVAILABLE, "broken")
    assert busy(put).applied
    assert node.requests[1].request_id == node.batches[0].items[0].execute.request_id


def test_a_write_without_a_response_is_unknown(node, busy):
    assert busy(put).applied
    node.on_batch, node.default = lambda batch, context: None, hang
    with pytest.raises(OutcomeUnknown):
        busy(put, timeout=1)


def test_a_write_that_never_left_the_process_is_not_applied(node, busy, monkeypatch):
    monkeypatch.setattr(_pipe.Pipe, "_take_batch", lambda pipe: None)
    with pytest.raises(Unavailable):
        busy(put, timeout=0.3)


def test_the_failure_of_an_item_keeps_its_meaning(node, busy):
    node.on_batch = refuse("PERMISSION_DENIED", grpc.StatusCode.PERMISSION_DENIED)
    with pytest.raises(Refused, match="PERMISSION_DENIED"):
        busy(put)


@pytest.mark.parametrize("on_batch", [None, refuse("TOO_LARGE", grpc.StatusCode.INVALID_ARGUMENT)])
def test_a_request_that_no_stream_can_carry_gets_its_own_call(node, busy, on_batch):
    node.on_batch = on_batch
    assert busy(lambda shop: shop.get("k")) is None
    assert (len(node.requests), len(node.batches)) == (2, on_batch is not None)


def test_a_call_beyond_the_limit_waits_and_is_not_applied(node, busy, monkeypatch):
    monkeypatch.setattr(_turns, "LOAD_MAX", 1)
    with pytest.raises(Unavailable, match="too many calls in flight"):
        busy(put, timeout=0.2)
    assert (len(node.requests), node.batches) == (1, [])


def test_an_idle_pipe_ends(node, monkeypatch, busy):
    def on_batch(batch, context):
        context.add_callback(ended.set)
        return accept(batch, context)

    for module in ("_asyncio_pipe", "_blocking_pipe"):
        monkeypatch.setattr(f"understudy_client.{module}.IDLE_SECONDS", 0.05)
    node.on_batch, ended = on_batch, threading.Event()
    assert busy(put).applied
    eventually(ended.is_set)
    assert busy(put).applied


def test_a_burst_of_writes_succeeds_although_some_are_cancelled(cluster, key):
    async def main():
        async with AsyncClient(cluster.nodes, timeout=120) as client:
            shop = client.namespace("shop")
            cancelled = [asyncio.create_task(shop.put(key + "x", "")) for _ in range(1500)]
            await asyncio.sleep(0)
            for task in cancelled:
                task.cancel()
            counts = await asyncio.gather(*(shop.add(key, 1) for _ in range(6000)))
            return counts, client._core.turns.get().load

    counts, load = asyncio.run(main())
    assert (sorted(counts), load) == (list(range(1, 6001)), 0)


def test_threads_get_their_own_responses(cluster, key):
    with contextlib.closing(Client(cluster.nodes, timeout=30)) as client, ThreadPoolExecutor(16) as threads:
        shop = client.namespace("shop")
        assert sorted(threads.map(lambda _: shop.add(key, 1), range(300))) == list(range(1, 301))
