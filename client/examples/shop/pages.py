"""The shop's HTML. Every text that comes from a request passes through `escape`."""

import secrets
from collections.abc import Mapping
from html import escape

from store import PRICES, Overview


def page(message: str, body: str) -> str:
    return f"""<!doctype html>
<html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">
<title>Fruit shop</title>
<style>body {{ font-family: sans-serif; margin: 2em }} td, th {{ padding: .3em 1em; text-align: left }}
form {{ margin: .5em 0 }} input[type=number] {{ width: 4em }}</style>
<h1><a href="/">Fruit shop</a></h1>
<p role="status"><strong>{escape(message)}</strong></p>
{body}
</html>"""


def form(action: str, button: str, hidden: Mapping[str, object], inputs: str = "") -> str:
    for name, value in hidden.items():
        inputs += f'<input type="hidden" name="{escape(name)}" value="{escape(str(value))}">'
    return f'<form method="post" action="{escape(action)}">{inputs} <button>{escape(button)}</button></form>'


def login() -> str:
    return form("/login", "Log in", {}, '<label>Name <input name="name" required maxlength="40"></label>')


def overview(shown: Overview) -> str:
    # Each form gets a new idempotency key. A double click or a reload sends the same key again.
    rows = quantities = ""
    for item, price in PRICES.items():
        add = form("/cart", "Add", {"key": secrets.token_hex(16), "item": item, "quantity": 1})
        rows += f"<tr><td>{item}<td>{money(price)}<td>{shown.stock[item]}<td>{shown.cart[item]}<td>{add}"
        if available := min(shown.cart[item], shown.stock[item]):
            field = f'<input type="number" name="{item}" value="{available}" min="0" max="{available}">'
            quantities += f"<label>{item} {field}</label> "
    pay = form("/pay", "Pay", {"key": secrets.token_hex(16), "orders_seen": shown.orders}, quantities)
    return f"""<p>Hello, {escape(shown.user)}. Orders: {shown.orders}. Paid: {money(shown.paid_cents)}.</p>
<table><tr><th>Item<th>Price<th>In stock<th>In your cart<th>{rows}</table>
{pay if quantities else ""}
{form("/logout", "Log out", {})}"""


def money(cents: int) -> str:
    return f"${cents // 100}.{cents % 100:02}"
