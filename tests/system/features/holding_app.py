"""An app whose holders note in a file when their steps run. ``python -m`` serves it; ``app`` is its ASGI form."""

from __future__ import annotations

import time
from pathlib import Path

from holdfast import Context, Limit, Service, asgi, serve

benches = Service("benches", inactivity_timeout=0, pass_headers=["x-tenant"])


def work(directory: str, name: str, index: int) -> None:
    """Run until the file ``NAME.go`` exists."""
    with Path(directory, "ledger").open("a", buffering=1) as ledger:
        ledger.write(f"begin {name} {index}\n")
        while not Path(directory, f"{name}.go").exists():
            time.sleep(0.02)
        ledger.write(f"end {name} {index}\n")


@benches.handler
def tenant(ctx: Context) -> str:
    return ctx.headers["x-tenant"]


@benches.handler
async def use(ctx: Context, directory: str, name: str) -> str:
    async with ctx.hold(Limit(1, "bench")) as index:
        await ctx.run(work, directory, name, index)
        await ctx.signal("leave", str)
        return await ctx.call_by_name("benches", "tenant", type=str)


app = asgi.app([benches])

if __name__ == "__main__":
    serve([benches])
