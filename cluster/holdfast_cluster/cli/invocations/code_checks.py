"""Tells the operator which invocations `resume --on auto` has left on their deployments, or has moved unchecked."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from holdfast_cluster.cli.common.output import advice, commands_apart, printable

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

REASONS_SHOWN_MAX = 3
IDS_SHOWN_MAX = 20


def report_checks(checks: Mapping[str, admin_pb2.CodeCheck]) -> None:
    """``checks`` has an entry for each invocation that was resumed."""
    from holdfast_proto.admin_pb2 import CodeCheck

    texts = {
        CodeCheck.DIFFERS: (
            "resumed {count} without a move, because the latest code differs",
            "If the difference is harmless, move what pauses again with `{resume} --on latest`",
        ),
        CodeCheck.UNANSWERED: (
            "resumed {count} without a move, because the check of the latest code got no answer",
            "--on latest skips the check. To repeat it for what pauses again, run `{resume} --on auto`",
        ),
        CodeCheck.UNSUPPORTED: ("moved {count} to the latest code without a check", ""),
        CodeCheck.RESULT_UNSPECIFIED: (
            "no check of the code is known for {count}: a node runs an earlier release, which moves work without "
            "one, or the leader no longer remembers it",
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
            command = f"holdfast invocations resume {' '.join(ids) if len(ids) <= IDS_SHOWN_MAX else 'ID...'}"
            click.echo(commands_apart(advice(remedy.format(resume=command)), err=True), err=True)
