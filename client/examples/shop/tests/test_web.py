"""Tests sessions, the rate limit, the pages and invalid requests, without faults."""

import re
import subprocess
import sys
from html import escape

import pytest

import launch
import pages
from shopper import Shopper, wait_until


def test_sessions_expire(urls, client):
    shopper = Shopper(urls)
    assert shopper.request("/").json["user"] == shopper.user.name
    # A count does not trigger a deletion, so the primaries have to delete the sessions by themselves.
    wait_until("the expiry of all sessions", lambda: client.namespace("sessions").count() == 0)
    assert [shopper.send_until_served("/").status for _ in urls] == [401, 401]


def test_a_logout_ends_the_session_in_both_processes(urls):
    shopper = Shopper(urls)
    assert shopper.request("/logout", {}).status == 303
    assert [shopper.send_until_served("/").status for _ in urls] == [401, 401]


def test_both_processes_share_the_rate_limit(urls, limits):
    shopper = Shopper(urls)
    statuses = [shopper.log_in().status for _ in range(limits.writes_per_window + 2)]
    assert statuses == [303] * limits.writes_per_window + [429, 429]
    assert Shopper(urls).log_in().status == 303


def test_the_forms_buy_a_cart_once(urls):
    def hidden_fields(response, action):
        form = re.search(rf'<form [^>]*action="[^"]*{action}">.*?</form>', response.text)[0]
        return dict(re.findall(r'name="(\w+)" value="(\w+)"', form))

    shopper = Shopper(urls)
    shopper.request("/cart", hidden_fields(shopper.request("/", accept="text/html"), "/cart"))
    payment, other_tab = (hidden_fields(shopper.request("/", accept="text/html"), "/pay") for _ in range(2))
    receipt = shopper.request("/pay", payment, accept="text/html")
    assert "Order 1 is paid: $0.40." in receipt.text
    assert shopper.request("/pay", hidden_fields(receipt, "/pay")).json == {"order": 1, "cents": 40, "repeated": True}
    assert shopper.request("/pay", other_tab).status == 409
    assert shopper.request("/pay", payment | {"apple": 2}).status == 422
    shown = shopper.request("/").json
    assert (shown["cart"]["apple"], shown["orders"], shown["paid_cents"]) == (0, 1, 40)


def test_users_can_choose_the_same_key(urls):
    for quantity in 1, 2:
        assert Shopper(urls).request("/pay", {"pear": quantity}, "order-1").json["cents"] == 55 * quantity


def test_text_stays_text(urls):
    text = "<i>\"Zoë\"&'{x}'</i>"
    shopper = Shopper(urls, text)
    home = shopper.request("/", accept="text/html").text
    receipt = shopper.request("/pay", {"pear": 1, text: text}, "<i>", accept="text/html").text
    for html in home, receipt, pages.page(text, ""):
        assert escape(text) in html
        assert "<i>" not in html


@pytest.mark.parametrize(
    ("path", "form", "key"),
    [
        ("/login", {"name": " "}, None),
        ("/login", {"name": "a" * 41}, None),
        ("/login", {"name": b"\xff"}, None),
        ("/cart", {"item": "plum", "quantity": 1}, "key"),
        ("/cart", {"item": "pear", "quantity": 0}, "key"),
        ("/pay", {"pear": -1}, "key"),
        ("/pay", {"pear": 10**30}, "key"),
        ("/pay", {"pear": 0}, "key"),
        ("/pay", {"pear": 1}, None),
        ("/pay", {"pear": 1}, "k" * 201),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_input_is_refused(urls, path, form, key):
    assert Shopper(urls).request(path, form, key).status == 400


def test_the_launcher_serves_the_shop_until_it_is_terminated(binary):
    with subprocess.Popen([sys.executable, launch.__file__, binary, "--port", "0"], stdout=subprocess.PIPE) as process:
        try:
            line = next(line for line in process.stdout if line.startswith(b"The shop is at"))
            shopper = Shopper(re.findall(r"http://127\.0\.0\.1:\d+", line.decode()))
            shopper.pay({"melon": 10})
            assert shopper.request("/").json["stock"]["melon"] == 0
        finally:
            process.terminate()
    assert process.returncode == 0
