"""The limits on which SDKs and nodes agree for messages that don't fit the type that a handler asks for."""

EXPECTED_BYTES_MAX = 8 * 1024
"""The size of all `ExpectedValue` of one wait. A suspended invocation's row holds them. The SDK judges the rest."""
PROBLEM_CHARACTERS_MAX = 500
"""The length of the explanation in a SetAside command. A validator's error may quote a whole value."""
