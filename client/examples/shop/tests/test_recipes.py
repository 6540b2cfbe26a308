"""Runs every code block of the recipes and the other pages in docs/guide, except for the quick start.

Also runs the procedure for undoing a mistake, to which the ledger recipe refers.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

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


@pytest.mark.parametrize("page", CHAPTERS + RECIPES, ids=lambda page: page.stem)
def test_every_block_runs(page, guide_cluster, variables, tmp_path):
    commands, program = code_of(page)
    variables["UNDERSTUDY_ENDPOINTS"] = ",".join(guide_cluster.description["endpoints"])
    run(["bash", "-euc", f"exec >/dev/null\n{commands}"], variables, tmp_path)
    if program:
        assert DOCUMENTED_ENDPOINTS in program
        program = program.replace(DOCUMENTED_ENDPOINTS, repr(guide_cluster.endpoints))
        run([sys.executable, "-c", program], variables, tmp_path)


def test_the_example_of_the_fixture_passes(variables, tmp_path):
    _, program = code_of(GUIDE / "testing.md")
    (tmp_path / "test_sale.py").write_text(program)
    # The library is imported from the checkout, so pytest does not find its plugin by itself.
    run([sys.executable, "-m", "pytest", "--quiet", "-p", "pytest_understudy"], variables, tmp_path)


# The pauses separate the target time from the full backup and from the writes, because those times are whole seconds.
MISTAKE = """
understudy namespace create shop --mode in_sync --shards 4 --transactions
understudy put price/pear 3 -n shop
understudy backup next backups --hold main
sell() { printf '{"op": "add", "key": "%s", "delta": 1}\\n' a b c d | understudy txn -n shop; }
sell
sleep 2
in_a_minute=$(date -u -d '1 minute' '+%F %T UTC')
sleep 1
sell
understudy put price/pear 0 -n shop
understudy delete --prefix absent -n shop
understudy put order 1 -n shop
"""


@pytest.mark.skipif(not shutil.which("jq"), reason="jq is not in PATH")
def test_a_mistake_is_undone_and_the_good_writes_are_kept(binary, variables, tmp_path):
    steps, _ = code_of(GUIDE / "../operate/restore.md", "Undoing a mistake")
    steps = steps.replace("'1 minute ago'", '"$in_a_minute 1 minute ago"')
    with running_cluster(binary) as cluster:
        variables["UNDERSTUDY_ENDPOINTS"] = ",".join(cluster.description["endpoints"])
        run(["bash", "-euo", "pipefail", "-c", MISTAKE + steps], variables, tmp_path)
        found = cluster.command("get -n shop price/pear order a b c d")["objects"]
    assert [it["value"] for it in found] == ["3", "1"] + 4 * [{"counter": 2}]
