"""``holdfast bench``: its options, and the checks before any call is made."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.durations import DurationType, with_unit
from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import (
    MAY_BE_EMPTY,
    client_options,
    dry_run_option,
    is_dry_run,
    request_options,
)
from holdfast_cluster.cli.common.output import note, printable
from holdfast_cluster.cli.common.target import checked_body, read_argument, request_of
from holdfast_cluster.programs.bench.workloads import WORKLOADS
from holdfast_proto.names.namespaces import NAMESPACE_VARIABLE
from holdfast_proto.notation.text import Unreadable, json_bytes

if TYPE_CHECKING:
    from holdfast_cluster.cli.bench.runs import Plan, Run
    from holdfast_cluster.programs.bench.templates import RequestTemplate

IN_FLIGHT_DEFAULT, IN_FLIGHT_MAX = 32, 100_000
PER_SECOND_MAX = 1_000_000
SECONDS_DEFAULT, COUNTED_SECONDS_DEFAULT = 10.0, 600.0


class _LatencyType(DurationType):
    """A duration that must have a unit. Other options take a number as seconds, but latencies are told in ms."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, str) and with_unit(value) != value:
            self.fail(f"{value!r} needs a unit, as in {value.strip()}ms or {value.strip()}s", param, ctx)
        return super().convert(value, param, ctx)


@click.command()
@click.argument("target", required=False)
@click.argument("body", metavar="[INPUT]", type=MAY_BE_EMPTY, required=False)
@click.option(
    "--in-flight",
    type=click.IntRange(1, IN_FLIGHT_MAX),
    metavar="N",
    help=f"Keep N calls outstanding [default: {IN_FLIGHT_DEFAULT}]. With --rate or --p99, at most N [default: 4000].",
)
@click.option(
    "--rate",
    type=click.FloatRange(0, PER_SECOND_MAX, min_open=True),
    metavar="N",
    help="Start N calls a second, and time each from when it was due. With --p99, the highest rate to try.",
)
@click.option("--p99", type=_LatencyType(), help="Search for the highest sustained rate with this p99, like 50ms.")
@click.option(
    "--duration",
    type=DurationType(),
    help="Start calls for this long [default: 10s; 10m with --calls; 5s to 5m for each trial of --p99, as needed].",
)
@click.option("--calls", type=click.IntRange(min=1), metavar="N", help="Start at most N calls.")
@click.option(
    "--workload",
    "workloads",
    type=click.Choice(list(WORKLOADS)),
    multiple=True,
    help="Without TARGET, run only this workload; repeatable.",
)
@request_options
@dry_run_option
@client_options
def bench(
    target: str | None,
    body: str | None,
    in_flight: int | None,
    rate: float | None,
    p99: float | None,
    duration: float | None,
    calls: int | None,
    workloads: tuple[str, ...],
    headers: tuple[str, ...],
    idempotency_key: str | None,
    raw: bool,
    address: str,
    as_json: bool,
) -> None:
    """Load a handler or the cluster, and say what limits it.

    A real handler has real effects: each call charges, sends and stores whatever the handler does, and nothing is
    undone. Without TARGET, the command runs a worker and workloads of its own, in a new namespace that it then deletes;
    that needs an administrator's token. Either way, the load slows the cluster's other work.

    TARGET and INPUT are as for `holdfast call`. In the key and in INPUT, {n} is the call's number, {uuid} is new for
    each call, and {random:N} is a number below N. Ctrl-C prints the results so far. The exit code is 1 if a call failed
    or could not be sent, if no rate met --p99, and after Ctrl-C.

    A placeholder that appears twice in one call has the same value both times. For the literal text {name}, write
    {{name}}. No codec is applied to INPUT.

    The workload `greet` has no step, and `job` has one. `counter` reads and writes the state of one of 1,000 keys.
    `checkout` is a workflow with four steps of 5 to 20 ms, state, and a call to an object.

    To choose a load and read the report, see docs/operations/capacity.md.

    \b
    Examples:
      holdfast bench
      holdfast bench greeter/greet '"Ada"' --in-flight 64
      holdfast bench 'counter/{random:1000}/add' 1 --rate 500 --duration 1m
      holdfast bench 'order/{uuid}/run' '{"number": {n}}' --p99 250ms
    """
    from holdfast_cluster.cli.bench.interrupts import Interrupts
    from holdfast_cluster.cli.bench.own_namespace import own_worker, use_new_namespace
    from holdfast_cluster.cli.bench.report import Report
    from holdfast_cluster.cli.bench.runs import duration_note, run_all
    from holdfast_cluster.cli.bench.target_checks import check_dry_run, check_target

    not_checked: dict[str, str] = {}
    plan = _plan(in_flight, rate, p99, duration, calls)
    if target is None:
        _refuse_without_target({"--header": headers, "--idempotency-key": idempotency_key, "--raw": raw})
        templates = {name: _template(*WORKLOADS[name]) for name in workloads or WORKLOADS}
        namespace = use_new_namespace(address)
    else:
        if workloads:
            raise CommandFailed("pass either TARGET or --workload", USAGE)
        templates, namespace = {target: _template(target, body, headers, idempotency_key, raw)}, None
        with connect(address) as node:
            if is_dry_run():
                not_checked = check_dry_run(node, templates[target])
            else:
                check_target(node, templates[target])
    if plan.goal is not None:
        note(duration_note(plan.goal, len(templates)))
    if is_dry_run():
        where = "" if namespace is None else ", with a worker of its own in a new namespace"
        action = f"call {', '.join(templates)} {plan.describe()}{where}"
        print_dry_run(action, as_json, targets=list(templates), not_checked=not_checked)
        for what, reason in () if as_json else not_checked.items():
            click.echo(printable(f"not checked: {what}: {reason}"))
        return
    report = Report(plan, namespace, as_json)
    with Interrupts() as interrupts:
        if namespace is None:
            run_all(address, templates, plan, interrupts, report)
        else:
            with own_worker(address, namespace, interrupts) as pid:
                run_all(address, templates, plan, interrupts, report, worker_pid=pid)
    _check_outcome(report.runs, is_interrupted=interrupts.count > 0)


def _plan(
    in_flight: int | None, rate: float | None, p99: float | None, duration: float | None, calls: int | None
) -> Plan:
    from holdfast_cluster.cli.bench.runs import Plan
    from holdfast_cluster.programs.bench.load import OUTSTANDING_MAX
    from holdfast_cluster.programs.bench.search import TRIAL_SECONDS_MAX, TRIAL_SECONDS_MIN, Goal

    for option, value in (("--rate", rate), ("--p99", p99), ("--duration", duration)):
        if value is not None and not 0 < value < math.inf:
            raise CommandFailed(f"{option} must be more than 0", USAGE)
    if p99 is not None and calls is not None:
        raise CommandFailed("--calls can't be used with --p99; bound the search with --duration and --rate", USAGE)
    trial_seconds = (duration or TRIAL_SECONDS_MIN, duration or TRIAL_SECONDS_MAX)
    return Plan(
        in_flight=in_flight or (OUTSTANDING_MAX if rate or p99 else IN_FLIGHT_DEFAULT),
        per_second=rate,
        goal=None if p99 is None else Goal(p99, rate or math.inf, *trial_seconds),
        seconds=duration or (COUNTED_SECONDS_DEFAULT if calls else SECONDS_DEFAULT),
        calls=calls,
    )


def _refuse_without_target(options: dict[str, object]) -> None:
    source = click.get_current_context().get_parameter_source(NAMESPACE_VARIABLE)
    for option, value in {**options, "--namespace": source is ParameterSource.COMMANDLINE}.items():
        if value:
            message = f"{option} needs a TARGET; the built-in workloads have their own requests, in a new namespace"
            raise CommandFailed(message, USAGE)


def _template(
    target: str, body: str | None, headers: Sequence[str] = (), idempotency_key: str | None = None, raw: bool = False
) -> RequestTemplate:
    from holdfast_cluster.programs.bench.templates import BadTemplate, RequestTemplate

    request = request_of(target, None, headers, idempotency_key, raw)
    request.body = read_argument(body, "INPUT")
    try:
        if request.body and not raw:
            request.body = json_bytes(request.body)
            request.headers.setdefault("content-type", "application/json")
        template = RequestTemplate(request, is_raw=raw)
    except Unreadable as error:
        raise CommandFailed(f"INPUT {error}; --raw uses INPUT unchanged", USAGE) from None
    except BadTemplate as error:
        raise CommandFailed(str(error), USAGE) from None
    checked_body(template.example().body, raw, "INPUT")
    if idempotency_key is not None and not template.has_unique_idempotency_key:
        raise CommandFailed("put {uuid} into --idempotency-key, or calls would only fetch stored results", USAGE)
    return template


def _check_outcome(runs: Sequence[Run], *, is_interrupted: bool) -> None:
    if is_interrupted:
        raise CommandFailed("interrupted", FAILED, "run it again for complete results")
    if problems := [f"{run.name}: {run.problem}" for run in runs if run.problem]:
        raise CommandFailed("; ".join(problems), FAILED, "the results list the errors, and what limited the run")
