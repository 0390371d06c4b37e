"""The programs that run beside the nodes, as their clients: the sources and the MCP gateway."""
