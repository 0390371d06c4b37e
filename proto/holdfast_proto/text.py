"""The error of `notation.text`. It stays here because stored failures and pickles name its module."""


class Unreadable(ValueError):
    """Invalid input. The message is written to follow the input's name, as in "config.toml is not UTF-8"."""
