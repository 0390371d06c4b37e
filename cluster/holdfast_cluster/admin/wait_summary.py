"""Words what a listed invocation waits for, in one line for the command line and the web UI.

It reads a response that has been redacted, so it shows nothing that the token could not read there.
"""

from __future__ import annotations

from holdfast_cluster.admin.display import format_time
from holdfast_proto import admin_pb2 as pb

_FROM_OUTSIDE = frozenset(
    {pb.Cause.SIGNAL, pb.Cause.NUMBERED_SIGNAL, pb.Cause.AWAKEABLE, pb.Cause.UPDATES, pb.Cause.PROMISE, pb.Cause.EVENT}
)
_WORDS = {pb.Cause.UPDATES: "an update", pb.Cause.COMPLETION: "a timer, a call or another operation"}


def wait_summary(item: pb.Invocation) -> str:
    """What can be sent from outside comes first, and the next timer last. Texts without fields stay whole."""
    if not item.waits:
        return f"waits for {'; '.join(item.waiting_for)}" if item.waiting_for else ""
    waits = sorted(zip(item.waits, item.waiting_for, strict=True), key=lambda each: each[0].kind not in _FROM_OUTSIDE)
    texts = [_WORDS.get(wait.kind, text) for wait, text in waits if wait.kind != pb.Cause.SLEEP]
    if timers := [wait for wait in item.waits if wait.kind == pb.Cause.SLEEP]:
        timer = min(timers, key=lambda each: each.at_ms)
        name = f"{timer.name!r}, " if timer.name else ""
        if not texts:
            return f"sleeps {name}until {format_time(timer.at_ms)}"
        texts.append(f"a timer {name}at {format_time(timer.at_ms)}")
    return f"waits for {'; '.join(dict.fromkeys(texts))}"
