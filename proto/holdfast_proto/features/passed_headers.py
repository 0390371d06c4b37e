"""The headers that a handler gives to its callees, and they to theirs."""

PASSED_HEADER = "x-holdfast-passed"
"""Lists the headers to pass on, in lower case and separated by commas. Nodes remove it from the requests of clients,
who could otherwise send headers of their choice through a public handler to private ones."""
SAGA_HEADER = "holdfast-saga"
"""Marks the calls of a saga's block, and theirs. Replay does not compare it."""
FOR_COMMIT = "commit"
"""The value of `SAGA_HEADER` in the call of a saga's commit, and in the calls below that."""
PRIORITY_HEADER = "x-holdfast-priority"
"""Sets the priority of one call. It is the only option of a call that a handler can pass on."""
