"""The MCP sessions of agents, for all adapters. `scopes` is the handler's side, and `sessions` the process's."""
