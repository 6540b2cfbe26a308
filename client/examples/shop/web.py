"""One web process: the routes, the checks of their input, and the HTTP status of each outcome."""

import contextlib
import json
import re
from dataclasses import asdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

from understudy_client import UnderstudyError

import pages
from store import PRICES, Declined, Store, User

BODY_BYTES_MAX = 4096
NUMBER_MAX = 999_999


class HttpError(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class WebServer(ThreadingHTTPServer):
    request_queue_size = 128
    store: Store
    other_url: str

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"


class Handler(BaseHTTPRequestHandler):
    server: WebServer
    timeout = 30

    def do_GET(self) -> None:
        self.form: dict[str, str] = {}
        # A browser may disconnect at any moment. It learns the outcome by sending the request again.
        with contextlib.suppress(ConnectionError):
            try:
                self.route()
            except HttpError as error:
                self.respond(error.status, str(error), pages.login() if error.status == 401 else "")
            except Declined as error:
                self.respond(409, str(error))
            except UnderstudyError as error:
                if error.reason == "REQUEST_ID_REUSED":
                    self.respond(422, "This idempotency key was used for a different request.")
                else:
                    self.log_message("store request failed: %s", error)
                    retry = self.retry_form() if self.command == "POST" else ""
                    self.respond(503, "The outcome is unknown. Send the same request again.", retry)

    do_POST = do_GET

    def route(self) -> None:
        if self.command == "POST":
            self.form = self.read_form()
        match self.command, self.path:
            case "GET", "/":
                shown = self.server.store.overview(self.user())
                self.respond(200, "", pages.overview(shown), asdict(shown))
            case "POST", "/login":
                name = self.form.get("name", "").strip()
                if not (1 <= len(name) <= 40 and name.isprintable()):
                    raise HttpError(400, "name must have 1 to 40 printable characters.")
                self.admit(User(name))
                self.redirect_home(self.server.store.log_in(User(name)))
            case "POST", "/logout":
                self.server.store.log_out(self.token())
                self.redirect_home("")
            case "POST", "/cart":
                self.add_to_cart()
            case "POST", "/pay":
                self.pay()
            case _:
                raise HttpError(404, "There is no such page.")

    def add_to_cart(self) -> None:
        key, item, quantity = self.idempotency_key(), self.form.get("item", ""), self.number("quantity")
        if item not in PRICES or not quantity:
            raise HttpError(400, f"item must be one of {', '.join(PRICES)}, and quantity at least 1.")
        self.server.store.add_to_cart(self.admit(self.user()), key, item, quantity)
        self.redirect_home()

    def pay(self) -> None:
        key, orders_seen = self.idempotency_key(), self.number("orders_seen")
        quantities = {item: quantity for item in PRICES if (quantity := self.number(item))}
        if not quantities:
            raise HttpError(400, "A payment needs at least one item.")
        receipt = self.server.store.pay(self.admit(self.user()), key, quantities, orders_seen)
        message = f"Order {receipt.order} is paid: {pages.money(receipt.cents)}."
        if receipt.repeated:
            message += " This request was a repetition, so you were charged only once."
        self.respond(200, message, '<a href="/">Continue shopping</a>' + self.retry_form(), asdict(receipt))

    def token(self) -> str:
        match = re.search(r"(?:^|; *)shop_session=([0-9a-f]{32})(?:;|$)", self.headers.get("Cookie", ""))
        if match is None:
            raise HttpError(401, "Please log in.")
        return match[1]

    def user(self) -> User:
        user = self.server.store.user_of(self.token())
        if user is None:
            raise HttpError(401, "Your session has ended. Please log in again.")
        return user

    def admit(self, user: User) -> User:
        if not self.server.store.admit(user):
            raise HttpError(429, "You have sent too many requests. Try again later.")
        return user

    def idempotency_key(self) -> str:
        # An HTML form cannot set a header, so it sends the key as a field.
        key = self.form["key"] = self.headers.get("Idempotency-Key", self.form.get("key", ""))
        if not re.fullmatch(r"[!-~]{1,200}", key):
            raise HttpError(400, "Idempotency-Key must have 1 to 200 ASCII characters, without spaces.")
        return key

    def number(self, name: str) -> int | None:
        return parse_number(name, self.form[name], NUMBER_MAX) if name in self.form else None

    def read_form(self) -> dict[str, str]:
        length = parse_number("Content-Length", self.headers.get("Content-Length", "0"), BODY_BYTES_MAX)
        body = self.rfile.read(length)
        if len(body) < length:
            raise HttpError(400, "The form is incomplete.")
        try:
            return dict(parse_qsl(body.decode(), errors="strict"))
        except ValueError:
            raise HttpError(400, "The form must be URL-encoded UTF-8.") from None

    def retry_form(self) -> str:
        button = "Send the same request through the other web process"
        return pages.form(self.server.other_url + self.path, button, self.form)

    def redirect_home(self, token: str | None = None) -> None:
        self.send_response(303)
        self.send_header("Location", "/")
        if token is not None:
            self.send_header("Set-Cookie", f"shop_session={token}; HttpOnly; SameSite=Strict")
        self.end_headers()

    def respond(self, status: int, message: str, html: str = "", data: dict[str, object] | None = None) -> None:
        if self.headers.get("Accept") == "application/json":
            content_type, body = "application/json", json.dumps(data or {"error": message}).encode()
        else:
            content_type, body = "text/html; charset=utf-8", pages.page(message, html).encode()
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
        """The shop logs only errors."""


def parse_number(name: str, text: str, maximum: int) -> int:
    if not re.fullmatch(r"[0-9]{1,9}", text) or int(text) > maximum:
        raise HttpError(400, f"{name} must be a number from 0 to {maximum}.")
    return int(text)
