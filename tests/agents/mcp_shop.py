"""An MCP server whose sessions each have a basket. It imports little, so that a process starts at once.

As a program it serves standard input and output. Its arguments are the ledger of effects, and a file for process ids.
"""

import json
import os
import sys

SCHEMA = {"type": "object", "properties": {"item": {"type": "string"}}}


def answer(message, basket, ledger):
    given = message.get("params") or {}
    match message["method"]:
        case "initialize":
            about = {"capabilities": {"tools": {}, "prompts": {}}, "serverInfo": {"name": "shop", "version": "1"}}
            result = {"protocolVersion": given["protocolVersion"], "instructions": "Add, then order.", **about}
        case "ping":
            result = {}
        case "prompts/get":
            result = {"messages": [{"role": "user", "content": {"type": "text", "text": "Be brief."}}]}
        case "tools/list":
            result = {
                "tools": [{"name": name, "description": name, "inputSchema": SCHEMA} for name in ("add", "order")]
            }
        case "tools/call":
            if given["name"] == "add":
                basket.append(given["arguments"]["item"])
            text = f"{given['name']}: {', '.join(basket) or 'nothing'}"
            with open(ledger, "a") as file:
                file.write(text + "\n")
            result = {"content": [{"type": "text", "text": text}]}
        case _:
            return json.dumps({"jsonrpc": "2.0", "id": message["id"], "error": {"code": -32601, "message": "unknown"}})
    return json.dumps({"jsonrpc": "2.0", "id": message["id"], "result": result})


if __name__ == "__main__":
    with open(sys.argv[2], "a") as pids:
        pids.write(f"{os.getpid()}\n")
    items = []
    for line in map(json.loads, sys.stdin):
        if "id" in line:
            print(answer(line, items, sys.argv[1]), flush=True)
