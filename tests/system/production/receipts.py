"""An app whose steps pass a temporary blob, for which its pod needs a store and a writable temporary directory."""

from holdfast import Blob, Context, Service, serve

orders = Service("orders")


def read_copy(receipt: Blob) -> str:
    with receipt.path() as copy:
        return copy.read_text()


@orders.handler
async def print_receipt(ctx: Context, text: str) -> str:
    ctx.use_scratch()
    return await ctx.run(read_copy, await ctx.run(Blob.put, text.encode()))


if __name__ == "__main__":
    serve([orders])
