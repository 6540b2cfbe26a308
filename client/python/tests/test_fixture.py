"""The pytest plugin and the class underneath, in the processes of a user's tests."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from routing_support import eventually

from understudy_client import _dev_cluster

TESTS = """
import asyncio, pytest
from understudy_client import Client, OutcomeUnknown, Refused

def test_any_client_loses_one_response_but_a_lock_does_not(understudy):
    async def main():
        async with understudy.async_client() as client:
            shop = client.namespace(understudy.name)
            async with shop.lock("lock"):
                with pytest.raises(OutcomeUnknown) as raised:
                    await shop.add("n", 1)
                assert understudy.namespace.get("n").value == 1
                return await raised.value.retry()

    understudy.lose_next_response()
    assert asyncio.run(main()) == 1

def test_each_call_loses_one_response(understudy):
    understudy.lose_next_response()
    understudy.lose_next_response()
    for _ in range(2):
        with pytest.raises(OutcomeUnknown):
            understudy.namespace.add("n", 1)
    understudy.lose_next_response("wanted")
    assert understudy.namespace.add("n", 1) == 3
    with pytest.raises(OutcomeUnknown):
        understudy.namespace.put("wanted", "")

def test_the_default_has_transactions(understudy):
    assert understudy.namespace.count() == 0
    assert understudy.namespace.transaction().add("a", 1).add("z", 1).commit()

@pytest.mark.understudy(mode="lazy", shards=2)
def test_a_marker_has_settings(understudy):
    assert str(understudy.namespace.cursor()).count(":") == 2

@pytest.mark.understudy(copies=1)
def test_one_copy_is_in_sync(understudy):
    assert understudy.namespace.add("a", 1) == 1

def test_fails(understudy):
    understudy.lose_next_response()
"""
KILLED = """
import os, signal
from understudy_client.testing import Fixture

Fixture()
print(len(os.listdir(os.environ["TMPDIR"])), flush=True)
os.killpg(0, signal.SIGKILL)
"""


@pytest.fixture
def run(binary, tmp_path):
    (temporary := tmp_path / "tmp").mkdir()
    variables = {"UNDERSTUDY_BINARY": binary, "TMPDIR": str(temporary), "UNDERSTUDY_TLS_CERT": "absent"}

    def run(*arguments):
        options = {"cwd": tmp_path, "env": os.environ | variables, "start_new_session": True, "timeout": 180}
        result = subprocess.run([sys.executable, *arguments], stdout=subprocess.PIPE, text=True, **options)
        eventually(lambda: not [path for path in temporary.iterdir() if "understudy" in path.name])
        return result

    return run


def test_parallel_workers_get_namespaces_and_faults(run, tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS)
    output = run("-m", "pytest", "--strict-markers", "-n", "2").stdout
    assert "1 failed, 5 passed" in output
    assert "test_fails - AssertionError: lose_next" in output


def test_the_wallet_of_the_readme(run, tmp_path):
    readme = (Path(__file__).parent.parent / "README.md").read_text()
    (tmp_path / "test_wallet.py").write_text(
        re.search(r"```python\n(# test_wallet.*?)```", readme, re.DOTALL)[1]
    )
    assert "2 passed" in run("-m", "pytest").stdout


def test_a_wrong_option_of_the_marker_lists_the_right_ones(run, tmp_path):
    test = "import pytest\n@pytest.mark.understudy(shard=1)\ndef test(understudy): pass"
    (tmp_path / "test_wrong.py").write_text(test)
    assert "keyword arguments mode, shards, copies, transactions" in run("-m", "pytest").stdout


def test_an_unused_plugin_imports_nothing(run, tmp_path):
    test = (
        "from sys import modules\ndef test(): assert 'pytest_understudy' in modules and 'grpc' not in modules"
    )
    (tmp_path / "test_other.py").write_text(test)
    assert run("-m", "pytest").returncode == 0


def test_a_killed_process_leaves_nothing(run):
    result = run("-c", KILLED)
    assert (result.stdout, result.returncode) == ("1\n", -signal.SIGKILL)


def test_a_missing_or_failing_program_is_explained(tmp_path, monkeypatch):
    monkeypatch.setattr("sysconfig.get_path", lambda *arguments: str(tmp_path))
    monkeypatch.setenv("PATH", "")
    with pytest.raises(RuntimeError, match="install the wheel"):
        _dev_cluster.DevCluster()
    (tmp_path / "understudy").write_text("#!/bin/sh\necho no free port >&2")
    (tmp_path / "understudy").chmod(0o755)
    with pytest.raises(RuntimeError, match="no free port"):
        _dev_cluster.DevCluster()
    monkeypatch.setenv("UNDERSTUDY_BINARY", "absent")
    with pytest.raises(RuntimeError, match="not an executable"):
        _dev_cluster.DevCluster()
