"""A deliberately wrong driver, whose retries run a write again. The self-test requires that it fails."""

import uuid

from json_lines import arguments
from plain_http import Driver


class WrongDriver(Driver):
    def key_for_attempt(self, idempotency_key: str) -> str:
        return str(uuid.uuid4())


if __name__ == "__main__":
    WrongDriver(*arguments()).serve()
