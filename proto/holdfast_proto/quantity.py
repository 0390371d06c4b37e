"""The error of `notation.quantity`. It stays here because stored failures and pickles name its module."""


class BadQuantity(ValueError):
    """The text is not a duration or size. The message lists the accepted forms."""
