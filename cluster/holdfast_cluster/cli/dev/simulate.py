"""``holdfast simulate``"""

from __future__ import annotations

import json
import secrets
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.output import print_fields, print_json

if TYPE_CHECKING:
    from holdfast_partition_processor.simulation.plan import Plan
    from holdfast_partition_processor.simulation.world import Verdict

SEED_MAX = 2**32
LINES_SHOWN = 30


@click.command()
@click.option("--seed", type=click.IntRange(0), help="Seed of the run; default: a new one, which is printed.")
@click.option("--steps", type=click.IntRange(1), default=200, show_default=True, help="Fault phase, in 50 ms steps.")
@click.option("--runs", type=click.IntRange(1), default=1, show_default=True, help="Run this many seeds in sequence.")
@click.option("--seconds", type=click.FloatRange(0), help="Keep starting new seeds for this long.")
@click.option("--plan", "plan_file", type=click.Path(dir_okay=False, path_type=Path), help="Run a plan from this file.")
@click.option(
    "--save-plan", type=click.Path(dir_okay=False, path_type=Path), help="Write the (last) plan to this file."
)
@click.option("--shrink", is_flag=True, help="Shrink a failing plan to a small one that fails the same way.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")
def simulate(
    seed: int | None,
    steps: int,
    runs: int,
    seconds: float | None,
    plan_file: Path | None,
    save_plan: Path | None,
    shrink: bool,
    as_json: bool,
) -> None:
    """Run nodes in a simulation with crashes, disk faults and network faults.

    The nodes run their real code. The same seed and steps give the same output. After the faults, all work must
    complete. Exit code 1 when an invariant was violated.

    \b
    Examples:
      holdfast simulate --seed 7 --steps 400
      holdfast simulate --seconds 180
      holdfast simulate --seed 7 --shrink --save-plan failing.json
      holdfast simulate --plan failing.json
    """
    verdicts: list[Verdict] = []
    plan: Plan | None = None
    end = None if seconds is None else time.monotonic() + seconds
    for plan in _plans(seed, steps, runs, plan_file, end):
        verdict = _run(plan)
        verdicts.append(verdict)
        if not as_json:
            _show(verdict, plan_file)
        if not verdict.ok:
            break
    assert plan is not None
    documents = [_document(verdict) for verdict in verdicts]
    if shrink and not verdicts[-1].ok:
        plan = _shrink(plan, verdicts[-1], quiet=as_json)
        documents[-1]["shrunk_plan"] = _plan_document(plan)
    if save_plan is not None:
        _save(plan, save_plan)
    if as_json:
        print_json(documents)
    if not verdicts[-1].ok:
        raise click.exceptions.Exit(FAILED)


def _plans(seed: int | None, steps: int, runs: int, plan_file: Path | None, end: float | None) -> Any:
    from holdfast_partition_processor.simulation.plan_generator import draw_plan

    if plan_file is not None:
        yield _load(plan_file)
        return
    first = secrets.randbelow(SEED_MAX) if seed is None else seed
    number = 0
    while (number < runs) if end is None else (number == 0 or time.monotonic() < end):
        yield draw_plan(first + number, steps)
        number += 1


def _run(plan: Plan) -> Verdict:
    from holdfast_partition_processor.simulation.world import run

    return run(plan)


def _load(path: Path) -> Plan:
    import msgspec

    from holdfast_partition_processor.simulation.plan import decode_plan
    from holdfast_proto.notation.text import Unreadable, json_bytes

    try:
        return decode_plan(json_bytes(path.read_bytes()))
    except Unreadable as error:
        raise CommandFailed(f"{path} {error}", USAGE) from None
    except (OSError, msgspec.DecodeError) as error:
        raise CommandFailed(f"{path} can't be read as a plan: {error}", USAGE) from error


def _save(plan: Plan, path: Path) -> None:
    from holdfast_partition_processor.simulation.plan import encode_plan

    try:
        path.write_bytes(encode_plan(plan) + b"\n")
    except OSError as error:
        raise CommandFailed(f"the plan can't be written: {error}") from error
    click.echo(f"plan written to {path}; run it with: holdfast simulate --plan {path}", err=True)


def _shrink(plan: Plan, verdict: Verdict, *, quiet: bool) -> Plan:
    from holdfast_partition_processor.simulation.shrinking import shrunk_plan

    small = shrunk_plan(plan, verdict.rule)
    if not quiet:
        before = f"{len(plan.faults)} faults, {len(plan.work)} workload items, {plan.steps} steps"
        click.echo(f"shrunk from {before} to {len(small.faults)}, {len(small.work)}, {small.steps}:")
        for part in (*small.faults, *small.work):
            click.echo(f"  {part}")
    return small


def _show(verdict: Verdict, plan_file: Path | None) -> None:
    print_fields(
        [
            ("seed", f"{verdict.seed}, {verdict.steps} steps"),
            ("verdict", "all invariants held" if verdict.ok else f"BROKEN: {verdict.rule}"),
            ("events", f"{verdict.events:,} in {verdict.virtual_seconds:g} s of virtual time"),
            ("hash", verdict.digest),
            ("reached", ", ".join(f"{name} ({count})" for name, count in verdict.milestones.items())),
        ]
    )
    if not verdict.ok:
        click.echo(verdict.what)
        click.echo("last events:")
        for line in verdict.last[-LINES_SHOWN:]:
            click.echo(f"  {line}")
        arguments = f"--seed {verdict.seed} --steps {verdict.steps}" if plan_file is None else f"--plan {plan_file}"
        click.echo(f"reproduce with: holdfast simulate {arguments}")


def _document(verdict: Verdict) -> Any:
    import msgspec

    return {"ok": verdict.ok, **msgspec.to_builtins(verdict)}


def _plan_document(plan: Plan) -> Any:
    from holdfast_partition_processor.simulation.plan import encode_plan

    return json.loads(encode_plan(plan))
