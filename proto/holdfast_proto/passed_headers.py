"""The header with which a handler tells its callee which headers to pass on in turn."""

PASSED_HEADER = "x-holdfast-passed"
"""Its value is a list of lower-case names, separated by commas. Nodes remove it from the requests of clients, who
could otherwise send headers of their choice through a public handler to private ones."""
