"""The metadata with which a service or handler describes itself to the MCP gateway."""

OFFERED_METADATA = "holdfast.mcp"
"""Whether the handler is a tool, as "true" or "false"."""
HINTS_METADATA = "holdfast.mcp.hints"
"""A JSON object with a boolean for some of the `HINTS`. It belongs to the `OFFERED_METADATA` beside it."""
PARAMETER_METADATA = "holdfast.mcp.parameter"
"""The name of a handler's only parameter, which its schema does not contain."""
HINTS = ("read_only", "destructive", "idempotent", "open_world")
