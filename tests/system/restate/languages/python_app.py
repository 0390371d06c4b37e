"""Handlers on Holdfast's own SDK that call those in another language, and are called by them."""

from holdfast import Context, Service, TerminalError, serve

python = Service("python")


@python.handler
async def shout(ctx: Context, text: str) -> str:
    if not text:
        raise TerminalError("nothing to shout", code=422)
    return text.upper()


@python.handler
async def deposit(ctx: Context, key: str, amount: int) -> int:
    return await ctx.call_by_name("Account", "add", amount, key=key, type=int)


if __name__ == "__main__":
    serve([python])
