"""Runs every code block of the recipes and the other pages in docs/guide, except for the quick start.

Also runs the procedure for undoing a mistake, to which the ledger recipe refers.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from understudy_client import Client

from cluster import environment, running_cluster

GUIDE = Path(__file__).resolve().parents[4] / "docs/guide"
RECIPES = sorted(page for page in (GUIDE / "recipes").glob("*.md") if page.name != "README.md")
CHAPTERS = [GUIDE / f"{name}.md" for name in ("data-model", "guarantees", "retries", "transactions")]
DOCUMENTED_ENDPOINTS = '["127.0.0.1:7430", "127.0.0.1:7440", "127.0.0.1:7450"]'


def code_of(page, heading=None):
    """Returns the shell commands of a page or its section, and the program that its Python blocks form together."""
    text = page.read_text()
    if heading:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    assert 2 * len(blocks) == text.count("```")
    code = {"": "", "python": ""}
    for language, block in blocks:
        code[language] += block
    return code[""], code["python"]


def run(command, variables, directory):
    subprocess.run(command, env=variables, cwd=directory, check=True, timeout=120)


@pytest.fixture(scope="module")
def guide_cluster(binary):
    """The pages share a cluster, so each page needs its own namespaces."""
    with running_cluster(binary) as cluster:
        yield cluster


@pytest.fixture
def variables(binary, tmp_path):
    """Returns an environment that has the program in its PATH."""
    (tmp_path / "understudy").symlink_to(binary)
    return environment() | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}


def test_each_recipe_has_commands_and_a_program():
    assert len(RECIPES) >= 10
    assert [page.name for page in RECIPES if not all(code_of(page))] == []


# These checks continue the ledger's program, and use its functions and accounts.
OPENING_BALANCES = """
def load(rows, header="Account,Name,Balance"):
    with open("more.csv", "w", encoding="utf-8") as file:
        file.write(f"{header}\\n{rows}\\n")
    return open_accounts("more.csv")

def is_refused(*arguments):
    try:
        load(*arguments)
    except (ValueError, csv.Error):
        return statement("first") == []
    return False

too_much_together = "\\n".join(f"rich{number},R,{4 * 10**16}" for number in range(3))
for rows in ("gus,G,2,994.26", "gus,G", 'gus,G,"1', "x" * 300 + ",X,1", f"gus,G,{10**20}", too_much_together):
    assert is_refused(f"first,F,1\\n{rows}"), rows
assert is_refused("first,1,2", "Account,Balance,Balance")

before = statement("ada"), statement("dan")
longest = "\\U00020000" * 60
assert load(f"dan,D,-15\\nada,A,1.98\\nfay,F,1\\n{longest},L,2") == ["fay", longest]
assert (statement("ada"), statement("dan")) == before
assert statement("fay") == [("00-opening-fay", 100)]
assert audit() == (1, ["bob"])
"""
FURTHER_CHECKS = {"ledger": OPENING_BALANCES}


@pytest.mark.parametrize("page", CHAPTERS + RECIPES, ids=lambda page: page.stem)
def test_every_block_runs(page, guide_cluster, variables, tmp_path):
    commands, program = code_of(page)
    variables["UNDERSTUDY_ENDPOINTS"] = ",".join(guide_cluster.description["endpoints"])
    run(["bash", "-euc", f"exec >/dev/null\n{commands}"], variables, tmp_path)
    if program:
        assert DOCUMENTED_ENDPOINTS in program
        program = program.replace(DOCUMENTED_ENDPOINTS, repr(guide_cluster.endpoints))
        program += FURTHER_CHECKS.get(page.stem, "")
        run([sys.executable, "-c", program], variables, tmp_path)


def test_the_example_of_the_fixture_passes(variables, tmp_path):
    _, program = code_of(GUIDE / "testing.md")
    (tmp_path / "test_sale.py").write_text(program)
    # The library is imported from the checkout, so pytest does not find its plugin by itself.
    run([sys.executable, "-m", "pytest", "--quiet", "-p", "pytest_understudy"], variables, tmp_path)


def undo_steps(until):
    steps, _ = code_of(GUIDE / "../operate/restore.md", "Undoing a mistake")
    return steps.replace("'1 minute ago'", f"@{until}")


def write_concurrently(shop):
    def write(client):
        for number in range(5):
            shop.put(f"seat/{number}", str(client))
            sale = shop.transaction()
            for key in "abcd":
                sale.add(key, 1, no_result=True)
            sale.commit()
            shop.transaction().append(f"list/{number}", str(client)).append("list/all", str(client)).commit()

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(4)))


def write_expiring_objects(shop):
    shop.expire("renewed", 3600)
    shop.put("expired", "x", ttl=1)
    shop.put("kept", "x", ttl=1)
    shop.persist("kept")
    shop.add("window", 1, ttl=1)
    shop.add("window", 1, ttl=1)
    with shop.lock("lock"):
        time.sleep(1.5)
    shop.add("window", 5, ttl=3600)


@pytest.mark.skipif(not shutil.which("jq"), reason="jq is not in PATH")
def test_a_mistake_is_undone_and_the_good_writes_are_kept(binary, variables, tmp_path):
    def shell(script):
        command = ["bash", "-euo", "pipefail", "-c", script]
        return subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=120)

    def objects():
        return {it.key: (it.value, it.expires_at) for it in client.namespace("shop").scan("")}

    with running_cluster(binary) as cluster:
        variables["UNDERSTUDY_ENDPOINTS"] = ",".join(cluster.description["endpoints"])
        cluster.command("namespace create shop --mode in_sync --shards 4 --transactions")
        with Client(cluster.endpoints) as client:
            shop = client.namespace("shop")
            shop.put("price/pear", "3")
            old = (json.dumps({"op": "put", "key": f"old/{{1}}{number}", "value": "x"}) for number in range(1100))
            (tmp_path / "old.jsonl").write_text("\n".join(old))
            shell("understudy import -n shop old.jsonl").check_returncode()
            shell("understudy backup next backups --hold main").check_returncode()
            shop.transaction().add("a", 1).add("b", 1).add("c", 1).add("d", 1).commit()
            # The pauses separate the target time, a whole second, from the full backup and from the writes.
            time.sleep(2)
            shop.put("renewed", "x", ttl=4)
            until = int(time.time()) + 1
            time.sleep(until + 0.5 - time.time())

            write_expiring_objects(shop)
            write_concurrently(shop)
            shop.add("big", 2**53 + 1)
            shop.put(b"binary\xff", b"\xff\x00")
            shell("understudy delete --prefix old/ -n shop").check_returncode()
            for number in range(3):
                shop.transact(lambda it: (it.get("a"), it.add("a", -1), it.add("c", 1)), idempotency_key=f"t{number}")
            expected = objects() | {b"last": (b"1", None)}

            shop.transaction().put("price/pear", "0").put("total", "0").commit()
            shop.transact(lambda it: it.put("total", it.get("total").value + b"0"))
            shop.put("last", "1")

        stopped = shell(undo_steps(until))
        found = re.search(r"stopped at (\S+), which read the result of a removed write", stopped.stderr)
        assert found, stopped.stderr
        resume = undo_steps(until).split("\nEND\n")[-1]
        resumed = shell(f"grep -vF '\"{found[1]}\"' good.jsonl > rest; mv rest good.jsonl\n{resume}")
        assert resumed.returncode == 0, resumed.stderr
        with Client(cluster.endpoints) as client:
            assert objects() == expected
            client.namespace("shop").put("brief", "x", ttl=0.1)
            time.sleep(0.5)
            assert client.namespace("shop").get("brief") is None


def part(shard, request, time_ms, key, parts=2, **fields):
    """Returns a log record of a transaction. Its operation has the request id as `delta`."""
    return {
        "kind": "request",
        "shard_id": shard,
        "primary_time_ms": time_ms,
        "request_id": str(request),
        "across_shards": parts > 1,
        "parts": parts,
        "outcome": {"outcome": "applied"},
        "ops": [{"op": "add", "key": key, "delta": request, **fields}],
        "conditions": [],
        "changes": [],
    }


SHARED = {"no_result": True}
LOGS = {
    "equal times": ([part(1, 2, 2000, "a", 1), part(1, 1, 2000, "a", 1)], [2, 1]),
    "a clock goes back": ([part(1, 1, 3000, "a", 1), part(1, 2, 2000, "a", 1)], [1, 2]),
    "clocks differ": ([part(1, 2, 2000, "a"), part(2, 1, 5000, "b", 1), part(2, 2, 5001, "b")], [1, 2]),
    "opposite orders of unrelated keys": (
        [part(1, 1, 2000, "a"), part(1, 2, 2003, "b"), part(2, 2, 2001, "c"), part(2, 1, 2002, "d")],
        [1, 2],
    ),
    "opposite orders of shared additions": (
        [
            *(part(1, request, 2000, "a", **SHARED) for request in (1, 2)),
            *(part(2, request, 2000, "b", **SHARED) for request in (2, 1)),
            part(2, 3, 1500, "b", 1),
        ],
        [1, 2, 3],
    ),
    "committed before the time": ([part(1, 1, 1000, "a"), part(2, 1, 1001, "b")], []),
    "one id for writes to two shards": ([part(1, 1, 2000, "a", 1), part(2, 1, 2000, "b", 1)], [1, 1]),
    "one id for two transactions": ([part(shard, 1, ms, str(shard)) for shard in (1, 2) for ms in (500, 2000)], None),
    "a missing part": ([part(1, 1, 2000, "a")], None),
    "a clock goes back across the time": ([part(1, 1, 2000, "a", 1), part(1, 2, 500, "a", 1)], None),
}


@pytest.mark.parametrize(("records", "expected"), LOGS.values(), ids=LOGS)
def test_undone_writes_are_listed_in_log_order(records, expected, tmp_path):
    lines = (json.dumps(it | {"pair": {"epoch": 1, "version": version}}) for version, it in enumerate(records))
    (tmp_path / "log.jsonl").write_text("\n".join(lines))
    program = undo_steps(1).split("> undone.jsonl <<'END'\n")[1].split("\nEND\n")[0]
    command = [sys.executable, "-c", program, "1970-01-01T00:00:01Z"]
    listed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=30)
    assert "Traceback" not in listed.stderr
    assert (listed.returncode != 0) == (expected is None)
    assert [json.loads(line)["lines"][0]["delta"] for line in listed.stdout.splitlines()] == (expected or [])
