"""The API against a real cluster."""

import asyncio
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from fake_node import error, lose_response

import understudy_client as understudy
from understudy_client._generated.objects_pb2 import ExecuteRequest

FORKS = """
import multiprocessing, sys
from understudy_client import Client

shop, key = Client(sys.argv[1], timeout=30).namespace("shop"), sys.argv[2]
def count():
    for _ in range(3):
        shop.add(key, 1)
# The first children inherit an unused client, and the later ones inherit a session and a connection.
for _ in range(2):
    children = [multiprocessing.get_context("fork").Process(target=count, daemon=True) for _ in range(3)]
    for child in children:
        child.start()
    count()
    for child in children:
        child.join(40)
        assert child.exitcode == 0, child.exitcode
print(shop.get(key).value)
"""


def python(*arguments):
    command = [sys.executable, "-c", *arguments]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=120).stdout


def test_objects_components_and_counters(shop, key):
    key = key.encode() + b"\x00\xff"
    assert shop.get(key) is None
    written = shop.put(key, b"")
    assert shop.get(key) == understudy.Object(key, {b"": b""}, written.position)
    shop.put(key, "grün", name="colour")
    assert shop.add(key, -(2**63), name="n") == -(2**63)
    shop.delete(key, name="")
    assert shop.get(key).components == {b"colour": "grün".encode(), b"n": -(2**63)}
    for name, reason in [("n", "OVERFLOW"), ("colour", "WRONG_KIND")]:
        with pytest.raises(understudy.OperationFailed, match=reason):
            shop.add(key, -1, name=name)
    assert shop.delete(key).results == (True,)
    assert shop.get(key) is None


def test_transactions(shop, key):
    written = shop.transaction().if_absent(key).append(key, "ab").add(key + "n", 2).get(key).commit()
    assert written.results == (2, 2, shop.get(key))
    holds = shop.transaction().if_position(key, written.position).if_value(key + "n", 2).if_present(key)
    failed = holds.if_value(key, "other").delete(key).commit()
    assert (bool(failed), failed.failed_condition, shop.get(key).value) == (False, 3, b"ab")


def test_counter_bounds(shop, key):
    take = shop.transaction().if_at_least(key, 5).add(key, -5)
    give = shop.transaction().if_at_most(key, 0).add(key, 5)
    assert [step.commit().applied for step in (take, give, give, take, take)] == [False, True] * 2 + [False]


def test_an_idempotency_key_runs_once_across_clients(cluster, connect, shop, proxy, key):
    proxy.script.append(lose_response)
    assert connect(proxy.address).namespace("shop").add(key, 5, idempotency_key=key) == 5
    assert shop.transaction().add(key, 5).commit(idempotency_key=key).duplicate
    with pytest.raises(understudy.Refused, match="REQUEST_ID_REUSED"):
        shop.add(key, 6, idempotency_key=key)
    assert shop.get(key).value == 5


@pytest.mark.parametrize("is_old", [False, True])
def test_get_many_spans_all_shards(connect, shop, proxy, key, is_old):
    if is_old:
        proxy.script.append(error("UNIMPLEMENTED", "UNIMPLEMENTED"))
    keys = [f"{key[1:-1]}/{number}" for number in range(40)] + ["a{}b", "a}b{c", "{a}{b}"]
    shop.put(keys[7], "seven")
    found = connect(proxy.address).namespace("shop").get_many([*keys, keys[7]])
    assert [index for index, stored in enumerate(found) if stored] == [7, len(keys)]
    assert len({tuple(request.keys) for request in proxy.requests}) == (5 if is_old else 1)
    assert shop.get_many([]) == []


def test_scans_and_reads_beyond_one_message(shop, key, monkeypatch):
    monkeypatch.setattr("understudy_client._reads.PAGE_OBJECTS", 5)
    monkeypatch.setattr("understudy_client._reads.KEYS_PER_READ_MAX", 5)
    keys = [f"{key}{number:02}" for number in range(12)]
    transaction = shop.transaction()
    for name in keys:
        transaction.put(name, "v")
    transaction.commit()
    assert [stored.key.decode() for stored in shop.scan(key)] == keys
    assert list(shop.scan(key, limit=11)) == shop.get_many(keys)[:11]
    assert list(shop.scan(start=keys[3], end=keys[5])) == shop.get_many(keys[3:5])


def test_update_runs_again_after_a_concurrent_write(cluster, shop, key):
    def function(old):
        if old is None:
            other.namespace("shop").put(key, "a")
        return (old or b"") + b"b"

    with understudy.Client(cluster.nodes, timeout=30) as other:
        assert shop.update(key, function) == shop.get(key).value == b"ab"
    assert shop.update(key, lambda old: None) is shop.get(key) is None


@pytest.mark.parametrize("method", ["add", "update"])
def test_lost_responses_have_one_effect(connect, proxy, wait, key, method):
    shop = connect(proxy.address).namespace("shop")
    argument, expected = (1, 1) if method == "add" else (lambda old: (old or b"") + b"x", b"x")
    proxy.scripted_type = ExecuteRequest
    proxy.script.extend([lose_response, lose_response, error("UNAUTHENTICATED")])
    with pytest.raises(understudy.OutcomeUnknown) as raised:
        getattr(shop, method)(key, argument)
    assert wait(raised.value.retry()) == shop.get(key).value == expected


@pytest.mark.parametrize("method", ["watch", "follow"])
def test_changes_of_all_shards_resume_at_a_cursor(shop, key, method):
    prefix = key[1:-1]
    cursor = shop.cursor(prefix)
    assert str(cursor).count(":") == 4
    for number in range(8):
        shop.put(f"{prefix}{number}", str(number))
    values = []
    for _ in range(2):
        events = getattr(shop, method)(prefix=prefix, cursor=understudy.Cursor.parse(str(cursor)))
        for _ in range(4):
            event = next(events)
            values.append(int(event.objects[0].components[0].new))
        cursor = event.cursor
    assert sorted(values) == list(range(8))


def test_without_a_cursor_a_follower_sees_the_past_and_a_watch_does_not(cluster, key):
    with ThreadPoolExecutor() as threads, understudy.Client(cluster.nodes, timeout=30) as client:
        shop = client.namespace("shop")
        shop.add(key, 7)
        assert next(shop.follow(prefix=key)).objects[0].components[0].added == 7
        event = threads.submit(next, shop.watch(key))
        while not event.done():
            shop.add(key, 1)
        assert event.result().objects[0].components[0].added == 1


def test_a_manager_is_skipped_and_an_unknown_namespace_is_refused(cluster, connect, key, monkeypatch):
    monkeypatch.setattr("random.choice", lambda endpoints: endpoints[0])
    client = connect([cluster.manager, *cluster.nodes])
    assert client.namespace("shop").add(key, 1) == 1
    with pytest.raises(understudy.Refused, match="NAMESPACE_UNKNOWN"):
        client.namespace("absent").put(key, "v")


def test_a_closed_session_fails_at_most_one_write(cluster, proxy, key):
    with understudy.Client(proxy.address, timeout=30) as client:
        shop, failures = client.namespace("shop"), 0
        shop.put(key, "v")
        closed = proxy.requests[0].request_id.client_id
        cluster.command("session", "close", str(uuid.UUID(bytes=closed)))
        # The nodes learn of the closed session a little later.
        for _ in range(600):
            try:
                shop.put(key, "v")
            except understudy.OutcomeExpired:
                failures += 1
                continue
            if proxy.requests[-1].request_id.client_id != closed:
                break
            time.sleep(0.05)
        assert failures <= 1
        assert proxy.requests[-1].request_id.client_id != closed


@pytest.mark.parametrize("hours", [2, -30])
def test_a_wrong_clock_is_corrected(shop, key, monkeypatch, hours):
    monkeypatch.setattr("understudy_client._clock.wall", lambda: time.time() + hours * 3600)
    assert [shop.add(key, 1), shop.add(key, 1)] == [1, 2]


def test_threads_never_share_an_id(cluster, key):
    with understudy.Client(cluster.nodes, timeout=30) as client, ThreadPoolExecutor(8) as threads:
        shop = client.namespace("shop")
        assert sorted(threads.map(lambda _: shop.add(key, 1), range(40))) == list(range(1, 41))


def test_tasks_never_share_an_id(cluster, key):
    async def main():
        async with understudy.AsyncClient(cluster.nodes, timeout=30) as client:
            return await asyncio.gather(*(client.namespace("shop").add(key, 1) for _ in range(40)))

    assert sorted(asyncio.run(main())) == list(range(1, 41))


def test_forked_processes_never_share_an_id(cluster, key):
    assert python(FORKS, ",".join(cluster.nodes), key) == "24\n"


def test_the_readme_example(cluster):
    readme = (Path(__file__).parent.parent / "README.md").read_text()
    example = re.search(r"```python\n(.*?)```", readme, re.DOTALL)[1]
    example, count = re.subn(r"Client\(\[.*?\]\)", f"Client({cluster.nodes})", example)
    assert count == 1
    assert python(example) == "b'hello'\nTrue 300\n"


def test_the_examples_in_the_repository_readme(cluster):
    readme = Path(os.environ.get("REPOSITORY_README") or Path(__file__).parents[3] / "README.md").read_text()
    commands = re.search(r"```\n(.*?)```", readme, re.DOTALL)[1]
    creation, script = commands.split("\n", 1)
    cluster.command(*shlex.split(creation)[1:])
    nodes = dict(zip(["localhost:7430", "localhost:7440"], cluster.nodes[:2], strict=True))
    script = re.sub(r"localhost:\d+", lambda address: nodes[address[0]], script)
    curl = """curl() { command curl --silent --show-error --noproxy '*' "$@"; echo; }\n"""
    output = subprocess.check_output(["bash", "-euc", curl + script], text=True, timeout=60)
    responses = [json.loads(line) for line in output.splitlines() if line]
    shown = [json.loads(line) for line in re.findall(r"^# (.*)", script, re.MULTILINE)]
    assert [fields.get("duplicate") for fields in shown] == [None, False, True]
    for fields, response in zip(shown, responses, strict=True):
        assert fields.items() <= response.items()

    example = "".join(re.findall(r"```python\n(.*?)```", readme, re.DOTALL))
    example, count = re.subn(r"Client\(\[.*?\]\)", f"Client({cluster.nodes})", example)
    assert count == 1
    assert python(example) == "False 300\nTrue 300\n"


def test_writes_and_a_follower_survive_a_killed_node(cluster, key):
    keys = [f"{key[1:-1]}{number}" for number in range(12)]
    with understudy.Client(cluster.nodes, timeout=60) as client:
        shop = client.namespace("shop")
        events = shop.follow(shop.cursor(), prefix=key[1:-1])
        for count in (1, 2):
            assert [shop.add(name, 1) for name in keys] == [count] * len(keys)
            assert sorted(next(events).objects[0].key.decode() for _ in keys) == sorted(keys)
            if count == 1:
                os.kill(cluster.members[0]["pid"], signal.SIGKILL)


def test_an_addition_without_a_result_and_its_retry_return_none(shop, key):
    assert shop.add(key, 2, no_result=True, idempotency_key=key) is None
    assert shop.add(key, 2, idempotency_key=key) is None
    assert shop.add(key, 1) == 3
