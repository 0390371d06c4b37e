"""Runs in a container of the built image, as its user: starts the node, works with it, and prints what it has seen.

Its argument is the image's configuration as JSON. It plays the container engine, which starts the image's command,
runs its health check and sends its stop signal. As ``inside.py worker``, it is an app.
"""

from __future__ import annotations

import importlib
import json
import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path

from holdfast import ObjectContext, VirtualObject, serve

SECONDS_MAX = 120
LIBRARIES_OF_EXTRAS = ("botocore", "obstore", "confluent_kafka", "mcp", "psycopg", "jwt")
SECURED = {
    "HOLDFAST_SECURITY_CERTIFICATE": "/given/node.crt",
    "HOLDFAST_SECURITY_KEY": "/given/node.key",
    "HOLDFAST_SECURITY_TOKENS": "/tmp/tokens.toml",
}

counter = VirtualObject("counter")


@counter.handler
async def add(ctx: ObjectContext, amount: int) -> int:
    total = await ctx.get("total", int, 0) + amount
    ctx.set("total", total)
    return total


def run(*command, **environment):
    return subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, timeout=SECONDS_MAX, check=False
    )


def wait_for(*command, **environment):
    deadline = time.monotonic() + SECONDS_MAX
    while (done := run(*command, **environment)).returncode:
        assert time.monotonic() < deadline, done
        time.sleep(0.5)


@contextmanager
def started(*command, **environment):
    with subprocess.Popen(command, env=os.environ | environment, stdout=sys.stderr) as process:
        try:
            yield process
        finally:
            process.kill()


def count_once(config, of_node, of_clients):
    """Run the image's command until it has counted one call, and return the total and its exit code."""
    with started(*config["Entrypoint"], *config["Cmd"], **of_node) as node:
        wait_for(*config["Healthcheck"]["Test"][1:])
        with started("python", __file__, "worker", HOLDFAST_CONNECT="localhost:8081", **of_clients):
            wait_for("holdfast", "services", "describe", "counter", **of_clients)
            called = run("holdfast", "call", "counter/a/add", "1", **of_clients)
        node.send_signal(signal.Signals[config["StopSignal"]])
        return {"total": called.stdout.strip() or called.stderr, "exit code": node.wait(SECONDS_MAX)}


def main(config):
    for name in LIBRARIES_OF_EXTRAS:
        importlib.import_module(name)
    seen = {
        "user": os.getuid(),
        "can change the program": os.access("/opt/holdfast/bin", os.W_OK),
        "health without a node": run(*config["Healthcheck"]["Test"][1:]).returncode,
        "start without security": run(*config["Entrypoint"], *config["Cmd"]).returncode,
        "insecure": count_once(config, {"HOLDFAST_SECURITY_INSECURE": "true"}, {}),
    }
    token = run("holdfast", "token", "admin", "--role", "admin", "--file", SECURED["HOLDFAST_SECURITY_TOKENS"])
    of_clients = {"HOLDFAST_TOKEN": token.stdout.strip(), "HOLDFAST_CA": "/given/ca.crt"}
    seen["secured"] = count_once(config, SECURED, of_clients)
    seen["keeps data in the volume"] = all(Path(each, "identity.json").exists() for each in config["Volumes"])
    print(json.dumps(seen))


if __name__ == "__main__":
    serve([counter]) if sys.argv[1] == "worker" else main(json.loads(sys.argv[1]))
