"""Keep each message that could not be delivered, with the reason, for someone to look at."""

from holdfast import Context, RetryPolicy, Service, TerminalError

mailer = Service("mailer")
dead_letters: dict[str, tuple[str, str]] = {}  # stands in for a table


def transmit(address: str) -> None:
    print("mail to", address)


@mailer.handler(private=True)
async def keep(ctx: Context, address: str, error: TerminalError) -> None:
    await ctx.run(lambda: dead_letters.update({error.metadata["failed_id"]: (address, error.message)}))


@mailer.handler(retry=RetryPolicy(max_attempts=5), on_max_attempts="fail", on_failure=keep)
async def deliver(ctx: Context, address: str) -> None:
    await ctx.run(transmit, address)
