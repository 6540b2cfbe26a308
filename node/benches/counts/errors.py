"""The error that ends a run with a message instead of a traceback."""


class CountError(Exception):
    """A measurement or a comparison cannot be completed."""
