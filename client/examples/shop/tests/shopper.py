"""A simulated browser. It retries through the other web process, and records each acknowledged write."""

import json
import secrets
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from urllib.parse import urlencode

from store import User

HANG_SECONDS = 120


def wait_until(what, condition):
    """Returns the first true result of `condition`. The deadline only ends a test that hangs."""
    deadline = time.monotonic() + HANG_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out while waiting for {what}"
        time.sleep(0.1)
    return result


@dataclass
class Response:
    status: int
    text: str
    cookie: str

    @property
    def json(self):
        return json.loads(self.text)


class Shopper:
    def __init__(self, urls, name=None):
        self.urls = list(urls)
        self.user = User(name or secrets.token_hex(8))
        self.cookie = ""
        self.added = Counter()
        # Each idempotency key maps to the quantities and the receipt.
        self.paid = {}
        self.declined = 0

    def send(self, path, form=None, key=None, accept="application/json", instead_of_reading=None):
        """Sends one request. The next request goes to the other web process."""
        self.urls.reverse()
        headers = {"Cookie": self.cookie, "Accept": accept} | ({"Idempotency-Key": key} if key else {})
        with closing(HTTPConnection(self.urls[0].removeprefix("http://"), timeout=HANG_SECONDS)) as connection:
            connection.request("GET" if form is None else "POST", path, form and urlencode(form), headers)
            if instead_of_reading:
                return instead_of_reading()
            response = connection.getresponse()
            cookie = response.getheader("Set-Cookie", "").partition(";")[0]
            return Response(response.status, response.read().decode(), cookie)

    def send_until_served(self, *arguments, **options):
        def attempt():
            response = self.send(*arguments, **options)
            return response.status != 503 and response

        return wait_until("a status other than 503", attempt)

    def log_in(self):
        response = self.send_until_served("/login", {"name": self.user.name})
        self.cookie = response.cookie
        return response

    def request(self, *arguments, **options):
        """Repeats a request until the shop serves it, and logs in whenever the session has ended."""

        def attempt():
            response = self.send_until_served(*arguments, **options)
            if response.status != 401:
                return response
            assert self.log_in().status == 303
            return None

        return wait_until("a valid session", attempt)

    def add(self, item, quantity, interruption=None):
        """With an `interruption`, the shopper calls that function instead of reading the first response."""
        request = "/cart", {"item": item, "quantity": quantity}, secrets.token_hex(8)
        if interruption:
            self.send(*request, instead_of_reading=interruption)
        response = self.request(*request)
        assert response.status == 303, response
        self.added[item] += quantity

    def pay(self, quantities, interruption=None):
        """Sends a payment through both web processes. It omits `orders_seen`, so only the key protects it."""
        key = secrets.token_hex(8)
        if interruption:
            self.send("/pay", quantities, key, instead_of_reading=interruption)
        first, second = self.request("/pay", quantities, key), self.request("/pay", quantities, key)
        if first.status == 409:
            assert second == first
            self.declined += 1
            return
        assert first.status == 200, first
        assert second.json == first.json | {"repeated": True}
        self.paid[key] = quantities, first.json
