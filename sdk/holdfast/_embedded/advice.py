"""Words the advice for a program that is its own operator.

The node words the advice on a reset as calls of the client, because the connection asks for that. Other commands in
its messages stay as they are, and `with_server_hint` says how to run them.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from holdfast_proto import admin_pb2 as admin
from holdfast_proto.notation.remedy import as_call

AFTER_PAUSE = "Fix the cause and start the program again; the invocation then continues after its last recorded step"
_LIMIT_RETRIES = "The option retry=RetryPolicy(max_attempts=...) of the handler or the step limits the attempts"


def with_server_hint(text: str, folder: Path) -> str:
    """If the text quotes a command, add how that reaches the folder. The text may be stored, so it has no fields."""
    if "`holdfast " not in text:
        return text
    server = f"holdfast server --data-dir {shlex.quote(str(folder))}"
    return f"{text}. That command needs a server: end this program, and start `{server}` first"


def start_over(invocation_id: str) -> str:
    kill = as_call(admin.Remedy(action=admin.Job.KILL, invocation_id=invocation_id))
    return f"To rerun from the start, call `{kill}` once before your call, and change that call's key if it has one"


def if_result_was_wrong(invocation_id: str) -> str:
    return f"A step that has returned a wrong result does not run again after a fix. {start_over(invocation_id)}"


def describe_retry(what: str, invocation_id: str, *, failure: str, delay_ms: int, has_replayed: bool) -> str:
    text = f"{what} ({invocation_id}) will be tried again in {delay_ms / 1000:.1f} s, after {failure}. {_LIMIT_RETRIES}"
    return f"{text}. {if_result_was_wrong(invocation_id)}" if has_replayed else text


def describe_work_left(invocations: Sequence[str], has_more: bool) -> str:
    return (
        f"the block has ended while work of an earlier run is unfinished: {', '.join(invocations)}"
        f"{' and more' if has_more else ''}. It continues at the next start. To wait for it, call "
        "`client.attach(id, timeout=None)` in the block"
    )


def for_missing_code(invocation_id: str) -> str:
    cancel = as_call(admin.Remedy(action=admin.Job.CANCEL, invocation_id=invocation_id))
    return (
        "Pass that service to Embedded and start the program again; the call then runs. If the name is a mistake, "
        f"correct it, and call `{cancel}` once"
    )


def describe_missing_code(invocation_id: str, code: str, reason: str) -> str:
    return f"the block has ended while {invocation_id} waits for {code}: {reason}\n{for_missing_code(invocation_id)}"


def _local_time(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1000, UTC).astimezone():%Y-%m-%d %H:%M:%S %Z}"


def describe_continued(path: str, invocation_id: str, interrupted_at_ms: int) -> str:
    kill = as_call(admin.Remedy(action=admin.Job.KILL, invocation_id=invocation_id))
    return (
        f"{path} continues {invocation_id}, which was interrupted at {_local_time(interrupted_at_ms)}. For a new run "
        f"instead, call `{kill}` once before your call"
    )


def describe_second_run(path: str, earlier_id: str) -> str:
    return (
        f"{path} starts again beside the equal {earlier_id}, which an earlier start has left unfinished, so its steps "
        "run twice. If both are the same work, give the call or send an idempotency_key"
    )


def describe_old_call(path: str, invocation_id: str, interrupted_at_ms: int, *, has_failed: bool) -> str:
    outcome = "has now failed" if has_failed else f'has now finished; `client.attach("{invocation_id}")` has its result'
    return (
        f"no new run of {path} was started. An equal call was interrupted over an hour ago, at "
        f"{_local_time(interrupted_at_ms)}, and {outcome}. If you want a new run as well, start the script again. In a "
        "job that runs regularly, give each run an idempotency_key, such as its date"
    )


def describe_stored(invocation: admin.Invocation, *, was_open: bool) -> str:
    """Say that an outcome is that of an earlier run, when that has ended, and how to run again.

    ``was_open`` means that a script has continued a call without a key."""
    outcome = "error" if invocation.failed else "result"
    text = (
        f"{invocation.service}/{invocation.handler} did not run now: this is the stored {outcome} of {invocation.id}, "
        f"which ended at {_local_time(invocation.completed_at_ms)}"
    )
    if was_open:
        return f"{text}, when the script no longer waited for it. The next call runs it again"
    key = "idempotency_key" if invocation.idempotency_key else "key"
    text += f". To run it again from the start, call it with a new {key}"
    if invocation.failed:
        reset = as_call(admin.Remedy(action=admin.Job.RESET, invocation_id=invocation.id))
        text += f". To continue from its failure with the present code, first call `{reset}` once"
    return text
