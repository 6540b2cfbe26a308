"""TLS and tokens, against a fake node with certificates from `understudy cert`."""

import contextlib
import subprocess

import grpc
import pytest
from fake_node import FakeNode

from understudy_client import Tls, Unavailable


@pytest.fixture(scope="module")
def certs(binary, tmp_path_factory):
    directory = tmp_path_factory.mktemp("tls")
    for command in ["create-ca", "create-server n1 127.0.0.1", "create-client alice"]:
        subprocess.run([binary, "cert", *command.split()], cwd=directory, check=True, timeout=60)
    subprocess.run([binary, "cert", "create-ca", "--dir", "other"], cwd=directory, check=True, timeout=60)
    return directory / "certs"


def tls_node(certs, needs_certificate):
    key, cert, ca = ((certs / name).read_bytes() for name in ("n1.key", "n1.crt", "ca.crt"))
    credentials = grpc.ssl_server_credentials([(key, cert)], ca, needs_certificate)
    return contextlib.closing(FakeNode(credentials=credentials))


def test_a_client_presents_its_certificate(certs, connect):
    with tls_node(certs, needs_certificate=True) as node:
        tls = Tls(certs / "ca.crt", certs / "alice.crt", certs / "alice.key")
        assert connect(f"https://{node.address}", tls=tls).namespace("shop").add("k", 1) == 1


def test_a_token_goes_only_to_a_server_of_the_ca(certs, connect):
    with tls_node(certs, needs_certificate=False) as node:
        stranger = connect(node.address, tls=Tls(certs.parent / "other/ca.crt"), token="other", timeout=0.2)
        with pytest.raises(Unavailable):
            stranger.namespace("shop").get("k")
        connect(node.address, tls=Tls(certs / "ca.crt"), token="secret\n").namespace("shop").get("k")
        assert [headers["authorization"] for headers in node.headers] == ["Bearer secret"]
