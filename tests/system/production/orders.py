"""The app that the production shape's workers run by default. It notes each charge in /shared/ledger."""

import os
import tempfile
import time

from holdfast import Context, Service, serve

orders = Service("orders")


def charge(order: str) -> str:
    """While the file /shared/hold-ORDER exists, this keeps its worker busy."""
    time.sleep(0.05)
    while os.path.exists(f"/shared/hold-{order}"):
        time.sleep(0.2)
    with tempfile.TemporaryFile() as receipt, open("/shared/ledger", "a") as ledger:
        receipt.write(order.encode())
        ledger.write(f"{order}\n")
    return os.environ["HOLDFAST_VERSION"]


@orders.handler
async def place(ctx: Context, order: str) -> str:
    """Return the version that has charged the order."""
    return await ctx.run(charge, order)


if __name__ == "__main__":
    serve([orders])
