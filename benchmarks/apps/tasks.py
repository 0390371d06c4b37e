"""The app of `tasks.py`: one function as a task, and as the only step of a handler."""

from holdfast import Context, Service, serve

bench = Service("bench")


def render(user: int, subject: str) -> str:
    return f"{subject} for user {user}"


as_task = bench.task(name="task", timeout="30m")(render)


@bench.handler(name="handler")
async def as_handler(ctx: Context, user: int, subject: str) -> str:
    return await ctx.step(timeout="30m")(render, user, subject)


if __name__ == "__main__":
    serve([bench])
