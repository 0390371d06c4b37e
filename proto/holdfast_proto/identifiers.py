"""The error of `names.identifiers`. It stays here because stored failures and pickles name its module."""


class MalformedIdentifier(ValueError):
    """The text is not an identifier of the kind asked for."""
