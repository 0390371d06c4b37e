"""A dict whose ``values`` hide some of what it holds."""


class MultiDict(dict):
    """Like Werkzeug's, it stores a list for each key, and shows the first member."""

    def values(self):
        return [each[0] for each in super().values()]
