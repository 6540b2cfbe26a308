"""A deliberately wrong driver, which reports NO_MANAGER in a healthy cluster. The self-test must fail it."""

from collections import defaultdict

from json_lines import Json, serve


def refuse(command: Json) -> Json:
    raise ConnectionError("NO_MANAGER")


if __name__ == "__main__":
    serve(defaultdict(lambda: refuse))
