"""Tells the operator which invocations `resume --on` has left on their deployments, or has moved unchecked."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING

from holdfast_cluster.cli.common.connection import Connection
from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.common.output import add_fields, note, warn

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

REASONS_SHOWN_MAX = 3
IDS_SHOWN_MAX = 100
LISTED_AT_ONCE = 1_000
LIST_PAUSED = "holdfast invocations list --status paused_by_error"


def report_resumed(
    node: Connection, where: str, checks: Mapping[str, admin_pb2.CodeCheck], *, is_recent: bool = True
) -> None:
    """``where`` is the value of --on. ``checks`` has an entry for each invocation that was resumed.

    Unless the resumption ``is_recent``, another deployment may have become the latest since."""
    from holdfast_proto.notation.remedy import AUTO, KEEP

    if where == AUTO:
        report_checks(checks)
    if where not in ("", KEEP):
        ids = [
            each for each, check in checks.items() if where != AUTO or check.result in (check.NOT_NEEDED, check.FITS)
        ]
        try:
            _warn_of_unmoved(node, where, ids, is_recent=is_recent)
        except CommandFailed as error:
            warn(f"whether the invocations have moved is not known: {error.message}")


def _warn_of_unmoved(node: Connection, where: str, ids: Sequence[str], *, is_recent: bool) -> None:
    """Warn of those that are not on the requested deployment. Raises CommandFailed."""
    from holdfast_proto import admin_pb2
    from holdfast_proto.notation.remedy import AUTO, LATEST

    @cache
    def wanted(service: str) -> str:
        if where not in (AUTO, LATEST):
            return where
        return str(node.rpc(node.admin.GetService, admin_pb2.GetServiceRequest(name=service)).deployment_id)

    knows_target = is_recent or where not in (AUTO, LATEST)
    elsewhere: list[str] = []
    for start in range(0, len(ids), LISTED_AT_ONCE):
        request = admin_pb2.ListInvocationsRequest(ids=ids[start : start + LISTED_AT_ONCE], page_size=LISTED_AT_ONCE)
        for each in node.rpc(node.admin.ListInvocations, request).invocations:
            if knows_target and each.deployment_id and each.deployment_id != wanted(each.service):
                elsewhere.append(each.id)
    if elsewhere:
        add_fields(not_moved=elsewhere)
        why = "--on auto leaves work that is pinned, or on newer code such as a canary. " if where == AUTO else ""
        _warn(elsewhere, f"{why}`holdfast invocations describe {elsewhere[0]}` shows its deployment")


def _warn(ids: Sequence[str], why: str) -> None:
    others = f" and {len(ids) - 1:,} more" if len(ids) > 1 else ""
    warn(f"--on could not move {ids[0]}{others}: {why}", is_advice=True)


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
            "no check of the code is known for {count}, which may or may not have moved: the leader no longer "
            "remembers the check",
            "",
        ),
    }
    for result, (summary, remedy) in texts.items():
        if not (ids := [each for each, check in checks.items() if check.result == result]):
            continue
        note(summary.format(count=f"{len(ids):,} invocation{'s' * (len(ids) > 1)}"))
        examples = {checks[each].reason: each for each in ids if checks[each].reason}
        for reason, example in list(examples.items())[:REASONS_SHOWN_MAX]:
            note(f"{example}: {reason}")
        if remedy:
            command = f"holdfast invocations resume {' '.join(ids[:IDS_SHOWN_MAX])}"
            note(remedy.format(resume=command), is_advice=True)
            if len(ids) > IDS_SHOWN_MAX:
                rest = f"That names the first {IDS_SHOWN_MAX}. To find the others, run `{LIST_PAUSED}`"
                note(rest, is_advice=True)
