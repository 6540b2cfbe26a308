"""TLS and tokens, with certificates from `understudy cert`."""

import asyncio
import contextlib
import re
import socket
import subprocess

import grpc
import pytest
from fake_node import FakeNode
from routing_support import Relay, advertise, eventually

from understudy_client import AsyncClient, Change, Page, Refused, Tls, Unavailable


@pytest.fixture(scope="module")
def certs(binary, tmp_path_factory):
    directory = tmp_path_factory.mktemp("tls")
    for command in ["create-ca", "create-server n1 127.0.0.1 ::1 localhost", "create-client alice --admin"]:
        subprocess.run([binary, "cert", *command.split()], cwd=directory, check=True, timeout=60)
    subprocess.run([binary, "cert", "create-ca", "--dir", "other"], cwd=directory, check=True, timeout=60)
    return directory / "certs"


def tls_node(certs, needs_certificate, host="127.0.0.1"):
    key, cert, ca = ((certs / name).read_bytes() for name in ("n1.key", "n1.crt", "ca.crt"))
    credentials = grpc.ssl_server_credentials([(key, cert)], ca, needs_certificate)
    return contextlib.closing(FakeNode(credentials=credentials, host=host))


def test_a_client_presents_its_certificate(certs, connect):
    with tls_node(certs, needs_certificate=True) as node:
        tls = Tls(certs / "ca.crt", certs / "alice.crt", certs / "alice.key")
        assert connect(f"https://{node.address}", tls=tls).namespace("shop").add("k", 1) == 1


@pytest.mark.parametrize("host", ["[::1]", "localhost"])
def test_an_endpoint_can_be_an_ipv6_address_or_a_name(certs, connect, host):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("the machine has no IPv6 loopback address")
    with tls_node(certs, False, host) as node:
        assert connect(node.address, tls=Tls(certs / "ca.crt")).namespace("shop").add("k", 1) == 1


def test_a_token_goes_only_to_a_server_of_the_ca(certs, connect):
    with tls_node(certs, needs_certificate=False) as node:
        stranger = connect(node.address, tls=Tls(certs.parent / "other/ca.crt"), token="other", timeout=0.2)
        with pytest.raises(Unavailable):
            stranger.namespace("shop").get("k")
        connect(node.address, tls=Tls(certs / "ca.crt"), token="secret\n").namespace("shop").get("k")
        assert [headers["authorization"] for headers in node.headers] == ["Bearer secret"]


def test_a_token_goes_only_to_a_primary_of_the_same_cluster_with_a_valid_name(certs, connect):
    with (
        tls_node(certs, False) as node,
        tls_node(certs, False) as own,
        tls_node(certs, False) as foreign,
        tls_node(certs, False, host="127.0.0.2") as misnamed,
    ):
        advertise(node, misnamed, foreign, own)
        foreign.ids["understudy-cluster-id"] = "00000000-0000-4000-8000-000000000000"
        shop = connect(node.address, tls=Tls(certs / "ca.crt"), token="secret").namespace("shop")
        eventually(lambda: [shop.add(str(n), 1) for n in range(12)] and own.requests and foreign.probes)
        assert own.headers[0]["authorization"] == "Bearer secret"
        assert not any("authorization" in headers for headers in own.probes + foreign.probes)
        assert foreign.requests == misnamed.requests == misnamed.probes == []


def test_a_client_without_credentials_stays_with_its_proxy(certs, connect):
    with tls_node(certs, False) as node:
        shop = connect(node.address, tls=Tls(certs / "ca.crt")).namespace("shop")
        for _ in range(20):
            shop.get("k")
        assert node.lookups == 0


@pytest.fixture(scope="module")
def secure_node(binary, certs):
    """Yields the address of a real node. The token in `robot.token` may only read one prefix."""

    def start(line, **options):
        line = (
            f"timeout --foreground -k 5 600 {binary} {line} --tls-cert certs/n1.crt --shutdown-timeout-ms 500"
        )
        process = stack.enter_context(subprocess.Popen(line.split(), cwd=certs.parent, text=True, **options))
        stack.callback(process.terminate)
        return process

    with contextlib.ExitStack() as stack:
        # A bound socket that does not listen reserves its port, and still lets the manager bind it.
        reserved = [stack.enter_context(socket.socket()) for _ in range(2)]
        for it in reserved:
            it.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            it.bind(("127.0.0.1", 0))
        manager, internal = (f"127.0.0.1:{it.getsockname()[1]}" for it in reserved)
        ports = f"--listen-public {manager} --listen-internal {internal} --listen-admin 127.0.0.1:0"
        start(f"manager --id 1 --data-dir m {ports} --initial-managers 1@{internal}/{manager}")
        node = start(
            f"node --name n1 --data-dir n --port-base 0 --audit-file log --managers {internal}",
            stdout=subprocess.PIPE,
        )
        address = next(match[1] for line in node.stdout if (match := re.search(r"public (\S+) ", line)))
        for line in [
            "namespace create shop --shards 1 --copies 1 --mode in_sync --min-in-sync 1",
            "token create worker --file worker.token",
            "grant worker read shop --prefix jobs/",
            "grant worker write shop --prefix jobs/",
            "token create robot --file robot.token",
            "grant robot read shop --prefix public/",
            "token create owner --file owner.token",
            "grant owner admin --all-namespaces",
        ]:
            line += f" --endpoints https://{manager} --tls-cert certs/alice.crt --deadline-ms 30000"
            subprocess.run([binary, *line.split()], cwd=certs.parent, check=True, timeout=60)
        yield address.removeprefix("https://")


@pytest.mark.parametrize("is_valid", [True, False])
def test_concurrent_writes_have_the_tokens_permissions(certs, secure_node, is_valid):
    async def main():
        async with AsyncClient(secure_node, tls=Tls(certs / "ca.crt"), token=token, timeout=30) as client:
            deletes = map(client.namespace("shop").delete, ["other", "jobs/absent", "other"])
            return await asyncio.gather(*deletes, return_exceptions=True)

    token = (certs.parent / "worker.token").read_text() if is_valid else "wrong"
    assert [isinstance(result, Refused) for result in asyncio.run(main())] == [True, not is_valid, True]


def test_a_caller_with_the_least_permissions_reads_directly(certs, secure_node, connect):
    token = (certs.parent / "robot.token").read_text()
    with contextlib.closing(Relay(secure_node)) as relay:
        shop = connect(relay.address, tls=Tls(certs / "ca.crt"), token=token).namespace("shop")
        key = "public/" + "k" * 4000

        def bypasses_relay():
            before = relay.sent
            return shop.get(key) is None and relay.sent - before < len(key)

        eventually(bypasses_relay)
        with pytest.raises(Refused, match="PERMISSION_DENIED"):
            shop.put(key, "v")
    refused = certs.parent / "log.refused"
    eventually(lambda: refused.exists() and "Execute" in refused.read_text())
    assert "Health" not in refused.read_text()


def test_namespace_commands_through_a_node_have_the_callers_permissions(certs, secure_node, connect, key):
    def client(name):
        token = (certs.parent / f"{name}.token").read_text()
        return connect(secure_node, tls=Tls(certs / "ca.crt"), token=token, direct_routing=False)

    def is_created():
        with contextlib.suppress(Refused):
            return client("owner").create_namespace(key[1:-1], shards=1, copies=1)

    eventually(is_created)
    for command in client("robot").create_namespace, client("robot").delete_namespace:
        with pytest.raises(Refused, match="PERMISSION_DENIED"):
            command(key[1:-1])
    assert client("owner").delete_namespace(key[1:-1])


def test_a_prefix_grant_is_enough_for_every_recipe(certs, secure_node, connect, key, monkeypatch):
    monkeypatch.setattr("understudy_client._reads.PAGE_OBJECTS", 1)
    token, prefix = (certs.parent / "worker.token").read_text(), f"jobs/{key}"
    shop = connect(secure_node, tls=Tls(certs / "ca.crt"), token=token).namespace("shop")

    def is_granted():
        with contextlib.suppress(Refused):
            return shop.put(prefix, "a dead holder", ttl=0.5)

    eventually(is_granted)
    assert shop.lock(prefix, timeout=30).acquire().release()
    with pytest.raises(ZeroDivisionError):
        shop.transact(lambda _: 1 / 0, idempotency_key=key)
    shop.transaction().put(prefix + "a", "v").put(prefix + "b", "v").commit()
    events = shop.mirror(prefix)
    assert isinstance(next(events), Page)
    shop.delete(prefix + "a")
    shop.put(prefix + "b", "w")
    assert [type(next(events)) for _ in range(2)] == [Change, Page]
