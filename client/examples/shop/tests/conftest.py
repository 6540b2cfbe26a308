"""Starts one shop for all tests. Each test has its own users."""

import os

import pytest
from understudy_client import Client

from launch import running_shop
from store import Limits


@pytest.fixture(scope="session")
def binary():
    return os.environ["UNDERSTUDY_BINARY"]


@pytest.fixture(scope="session")
def limits():
    # Sessions end many times during a run, but no window of the rate limit does.
    return Limits(session_seconds=3, window_seconds=3600, writes_per_window=40)


@pytest.fixture(scope="session")
def shop(binary, limits):
    with running_shop(binary, 0, limits) as shop:
        yield shop


@pytest.fixture(scope="session")
def cluster(shop):
    return shop[0]


@pytest.fixture(scope="session")
def urls(shop):
    return shop[1]


@pytest.fixture(scope="session")
def client(cluster):
    with Client(cluster.endpoints, timeout=60) as client:
        yield client
