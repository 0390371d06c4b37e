"""An MCP server on standard input and output, for the tests of agents. It logs each call to the file in argv."""

import sys

from mcp.server.mcpserver import MCPServer

server = MCPServer("forecasts", log_level="ERROR")


@server.tool()
def weather(city: str) -> str:
    """Return the weather."""
    with open(sys.argv[1], "a") as ledger:
        ledger.write(city + "\n")
    return f"sunny in {city}"


if __name__ == "__main__":
    server.run()
