"""A newsletter made of tasks: one job sends a further job for each reader.

``holdfast dev examples.newsletter.app:services`` serves it; ``python -m examples.newsletter`` sends one issue.
"""

from __future__ import annotations

from holdfast import RetryableError, RetryPolicy, Service, TerminalError, step_attempt

newsletter = Service("newsletter")
READERS = ("ada@example.org", "bob@busy.example.org", "carol")
outcomes: dict[str, str] = {}
"""By address, what has become of the latest mail."""


@newsletter.task
def publish(issue: int) -> None:
    for address in READERS:
        deliver.options(idempotency_key=f"{issue} {address}", priority="low").send(issue, address)


@newsletter.task
def note_bounce(issue: int, address: str, *, error: TerminalError) -> None:
    outcomes[address] = f"issue {issue} bounced: {error.message}"


@newsletter.task(rate="10/s", retry=RetryPolicy(max_attempts=3), on_max_attempts="fail", on_failure=note_bounce)
def deliver(issue: int, address: str) -> None:
    if "@" not in address:
        raise TerminalError("no such address")
    if "@busy." in address and step_attempt() == 1:
        raise RetryableError("the mail server is busy", after="10s")
    outcomes[address] = f"issue {issue} arrived in attempt {step_attempt()}"


services = [newsletter]
