"""An app whose work fails: tasks that are retried both in place and by the node, and a mistyped approval."""

from holdfast import Context, RetryableError, RetryPolicy, Service, TerminalError, serve, step_attempt
from holdfast._handler.attempt import messages

messages.SET_ASIDE_RULES = 1_000  # type: ignore[attr-defined]  # The approval fails its run, as under earlier rules.

jobs = Service("jobs", inactivity_timeout=1)
FIVE_TIMES = RetryPolicy(max_attempts=5, initial_interval=0.01)


def call_bank() -> None:
    # The worker suspends the job for the long delays, and retries it in place after the others.
    raise RetryableError("the bank is down", after=1.2 if step_attempt() in (2, 3) else 0.01)


@jobs.task(retry=FIVE_TIMES, on_max_attempts="fail")
def gives_up() -> None:
    call_bank()


@jobs.task(retry=FIVE_TIMES, on_max_attempts="pause")
def pauses() -> None:
    call_bank()


@jobs.task(retry=RetryPolicy(max_attempts=14, initial_interval=0.01, max_interval=0.01), on_max_attempts="pause")
def pauses_late() -> None:
    raise ConnectionError("the bank is down")


@jobs.handler
async def approve(ctx: Context) -> bool:
    return await ctx.signal("decision", bool)


@jobs.task
def refused() -> None:
    raise TerminalError("the bank refuses")


if __name__ == "__main__":
    serve([jobs])
