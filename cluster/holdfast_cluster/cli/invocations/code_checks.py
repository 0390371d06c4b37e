"""Tells the operator which invocations `resume --on auto` has left on their deployments, or has moved unchecked."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from holdfast_cluster.cli.common.output import advice, commands_apart, printable

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

REASONS_SHOWN_MAX = 3
IDS_SHOWN_MAX = 100
LIST_PAUSED = "holdfast invocations list --status paused_by_error"


def report_checks(checks: Mapping[str, admin_pb2.CodeCheck]) -> None:
    """``checks`` has an entry for each invocation that was resumed."""
    from holdfast_proto.admin_pb2 import CodeCheck

    texts = {
        CodeCheck.DIFFERS: (
            "resumed {count} without a move, because the latest code differs",
            "If steps were added, removed or reordered, deploy code that fits (see ctx.patched) and resume again, or "
            "reset the work: a move would only pause it with a mismatch. If the difference is harmless, move what "
            "pauses again with `{resume} --on latest`",
        ),
        CodeCheck.UNANSWERED: (
            "resumed {count} without a move, because the check of the latest code got no answer",
            "--on latest skips the check. To repeat it for what pauses again, run `{resume} --on auto`",
        ),
        CodeCheck.UNSUPPORTED: ("moved {count} to the latest code without a check", ""),
        CodeCheck.RESULT_UNSPECIFIED: (
            "no check of the code is known for {count}, which may or may not have moved: a node runs an earlier "
            "release, or the leader no longer remembers the check",
            "",
        ),
    }
    for result, (summary, remedy) in texts.items():
        if not (ids := [each for each, check in checks.items() if check.result == result]):
            continue
        click.echo("note: " + summary.format(count=f"{len(ids):,} invocation{'s' * (len(ids) > 1)}"), err=True)
        examples = {checks[each].reason: each for each in ids if checks[each].reason}
        for reason, example in list(examples.items())[:REASONS_SHOWN_MAX]:
            click.echo(printable(f"  {example}: {reason}"), err=True)
        if remedy:
            command = f"holdfast invocations resume {' '.join(ids[:IDS_SHOWN_MAX])}"
            click.echo(commands_apart(advice(remedy.format(resume=command)), err=True), err=True)
            if len(ids) > IDS_SHOWN_MAX:
                rest = f"That names the first {IDS_SHOWN_MAX}. To find the others, run `{LIST_PAUSED}`"
                click.echo(commands_apart(advice(rest), err=True), err=True)
