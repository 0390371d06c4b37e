"""The error of `names.namespaces`. It stays here because stored failures and pickles name its module."""


class BadNamespace(ValueError):
    """The name of a namespace is invalid."""
