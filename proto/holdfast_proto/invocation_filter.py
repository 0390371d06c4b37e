"""The error of `notation.invocation_filter`. It stays here because stored failures and pickles name its module."""


class InvalidFilter(ValueError):
    """A filter is unknown, empty, repeated or malformed. The message names it."""
