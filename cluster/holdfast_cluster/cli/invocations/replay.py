"""Passes recorded journals to the user's app, which replays them in a separate process."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterable, Mapping
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from holdfast_cluster.cli.common.failure import FAILED, CommandFailed
from holdfast_cluster.cli.common.output import print_json
from holdfast_cluster.cli.dev.app_process import AppTarget
from holdfast_cluster.cli.invocations.check_causes import Incompatible, causes_of, paragraphs_of

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

_INCOMPATIBLE_OUTCOMES = ("differs", "failed")


def replay_in_app(detail: admin_pb2.InvocationDetail, app: str, mode: str) -> int:
    """Replay one invocation and return the app's exit code. ``mode`` is "text", "json" or "pdb"."""
    item = detail.invocation
    if not detail.journal:
        raise CommandFailed(f"{item.id} has no journal: it has not started, or its journal was deleted", FAILED)
    target = AppTarget.of(app)
    with tempfile.TemporaryDirectory(prefix="holdfast-") as directory:
        recording = Path(directory) / "recording"
        recording.write_bytes(detail.SerializeToString())
        environment = {**os.environ, "HOLDFAST_REPLAY": str(recording), "HOLDFAST_REPLAY_AS": mode}
        code = subprocess.run(target.command, env=environment, check=False).returncode
        if code == 0 and recording.exists():  # serve() deletes each recording that it reads.
            raise _not_served(app)
        if recording.exists() and (hint := _module_hint(app)):
            click.echo(f"holdfast: {app} exited with code {code} instead of replaying{hint}", err=True)
        return code


class Check(NamedTuple):
    outcomes: list[dict[str, Any]]
    """The ``id``, ``end``, ``message`` and perhaps ``cause`` of each invocation."""
    handlers: Mapping[str, str]
    """By id, each invocation's ``service/handler``."""


def check_in_app(details: Iterable[admin_pb2.InvocationDetail], app: str) -> Check:
    """Replay the invocations in one app process."""
    target = AppTarget.of(app)
    outcomes: list[dict[str, Any]] = []
    handlers: dict[str, str] = {}
    with tempfile.TemporaryDirectory(prefix="holdfast-") as directory:
        for number, detail in enumerate(details):
            handlers[detail.invocation.id] = f"{detail.invocation.service}/{detail.invocation.handler}"
            Path(directory, f"{number:08}").write_bytes(detail.SerializeToString())
        environment = {**os.environ, "HOLDFAST_REPLAY": directory, "HOLDFAST_REPLAY_AS": "check"}
        with subprocess.Popen(target.command, env=environment, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout is not None
            for line in process.stdout:
                if line.startswith('{"id": "inv_'):
                    outcomes.append(json.loads(line))
                else:
                    click.echo(line, err=True, nl=False)  # This is the app's own output.
        if process.returncode:
            hint = "" if outcomes else _module_hint(app)
            raise CommandFailed(f"{app} exited with code {process.returncode} instead of replaying{hint}", FAILED)
        if os.listdir(directory):  # serve() deletes each recording that it reads.
            raise _not_served(app)
    return Check(outcomes, handlers)


def _module_hint(app: str) -> str:
    """Suggest the module's name for a file in a package, which can't import that package when it is run as a file."""
    place, attribute = (app, "") if app.endswith(".py") else app.rpartition(":")[::2]
    if not place.endswith(".py"):
        return ""
    file, here = Path(os.path.abspath(place)), Path.cwd()
    regular = list(takewhile(lambda folder: (folder / "__init__.py").is_file(), file.parents))
    root = regular[-1].parent if regular else here  # A package without __init__.py must lie below this directory.
    if not file.is_relative_to(root) or file.parent == root:
        return ""
    parts = file.relative_to(root).with_suffix("").parts
    if not all(map(str.isidentifier, parts)):
        return ""
    name = ".".join(parts).removesuffix(".__init__") + (f":{attribute}" if attribute else "")
    where = "" if root == here else f", and run the command in {root}"
    return f"; if it can't import its package, pass the module's name, {name}{where}"


def _not_served(app: str) -> CommandFailed:
    return CommandFailed(
        f"{app} exited without serving, so nothing was replayed; name the attribute with its services, as in "
        f"{app}:services",
        FAILED,
    )


def show_check(check: Check, more: bool, as_json: bool) -> None:
    """Print the results of `check_in_app`. Raise `CommandFailed` if any invocation is incompatible."""
    checked = check.outcomes
    incompatible = [
        Incompatible(item["id"], check.handlers[item["id"]], item.get("cause", ""), item["message"])
        for item in checked
        if item["end"] in _INCOMPATIBLE_OUTCOMES
    ]
    causes = causes_of(incompatible)
    others = sum(item["end"] == "not replayable" for item in checked)
    compatible = len(checked) - len(incompatible) - others
    if as_json:
        counts = {"compatible": compatible, "incompatible": len(incompatible), "of_other_apps": others}
        grouped = [{"ids": [each.id for each in cause], "message": cause[0].message} for cause in causes]
        print_json({"checked": checked, "more": more, **counts, "causes": grouped})
    else:
        for paragraph in paragraphs_of(causes):
            click.echo(paragraph + "\n")
        click.echo(f"{compatible:,} compatible, {len(incompatible):,} incompatible, {others:,} belong to other apps")
        if more:
            click.echo("more invocations match; see --limit", err=True)
    if incompatible:
        raise CommandFailed(f"{len(incompatible):,} of {len(checked):,} could not continue with this code", FAILED)
