"""``holdfast mcp``: a gateway that serves handlers as tools of the Model Context Protocol (MCP).

The gateway is a client of the cluster and stores nothing. An MCP task is an invocation, and a request for input is a
question of ``ctx.ask``.
"""
