"""Prints the results of ``holdfast bench``: for people after each run, or as one JSON document at the end."""

from __future__ import annotations

import math
import sys
import textwrap
from typing import Any

import click

from holdfast_cluster.cli.bench.plot import ASCII_BLOCKS, BLOCKS, LABEL_COLUMNS, plot, points_of
from holdfast_cluster.cli.bench.runs import Plan, Run
from holdfast_cluster.cli.common.output import advice, one_line, print_json, printable
from holdfast_cluster.programs.bench.confirmation import is_confirmed
from holdfast_cluster.programs.bench.histogram import Histogram
from holdfast_cluster.programs.bench.load import Rate
from holdfast_cluster.programs.bench.result import INTERVALS_MAX
from holdfast_cluster.programs.bench.search import (
    CONFIRMING_SECONDS,
    highest_passed,
    lowest_failed,
    reason_to_end,
    uncertain_trial,
)
from holdfast_cluster.programs.bench.trial import Outcome, Trial
from holdfast_cluster.programs.bench.verdict import Bottleneck, Facts, LoopUse, judge, percent

PERCENTILES = {"p50": 50, "p90": 90, "p99": 99, "p99.9": 99.9, "max": 100}
TEXT_COLUMNS = 100
EXAMPLE_CHARACTERS_MAX = 160
TITLES = {
    Bottleneck.GENERATOR: "the generator",
    Bottleneck.WORKERS: "the workers",
    Bottleneck.KEY: "a key",
    Bottleneck.LIMIT: "a limit",
    Bottleneck.FAILURES: "failures",
    Bottleneck.NODE_CPU: "a node's CPU",
    Bottleneck.DISK: "the disk",
    Bottleneck.HANDLER: "the handler",
    Bottleneck.UNKNOWN: "unknown",
}


class Report:
    """``namespace`` is that of the built-in workloads."""

    def __init__(self, plan: Plan, namespace: str | None, as_json: bool) -> None:
        self.runs: list[Run] = []
        self._as_json = as_json
        self._plan = plan
        self._namespace = namespace

    def add(self, run: Run) -> None:
        if not self._as_json:
            click.echo("\n" * bool(self.runs) + printable(f"{run.name} {self._plan.describe()}") + "\n")
            _print_run(run)
        self.runs.append(run)

    def finish(self, *, is_interrupted: bool) -> None:
        if self._as_json:
            runs = [_document(run) for run in self.runs]
            print_json({"own_namespace": self._namespace, "interrupted": is_interrupted, "runs": runs})


# ---------------------------------------------------------------- for people


def _print_run(run: Run) -> None:
    result, facts = run.result, run.facts
    if run.trials:
        _print("trials", *map(_trial_text, run.trials))
        _print("highest rate", _answer(run.trials))
        _print("warning", _warning(run.trials))
    unsent = f", {result.unsent:,} not sent" if result.unsent else ""
    _print("calls", f"{result.succeeded:,} succeeded, {result.failed:,} failed{unsent}, in {result.seconds:,.1f} s")
    counted = result.throughput
    is_partial = 0 < counted.calls < result.succeeded and round(counted.seconds, 1) != round(result.seconds, 1)
    part = f" ({counted.calls:,} calls in {counted.seconds:,.1f} s)" if is_partial else ""
    _print("throughput", f"{_rate(result.per_second)}{part}")
    if result.succeeded:
        _print("latency", ", ".join(f"{name} {_ms(result.latencies.percentile(p))}" for name, p in PERCENTILES.items()))
    errors = sorted(result.errors.items(), key=lambda item: -item[1].count)
    _print(
        "errors", *(f"{each.count:,} {kind}: {one_line(each.example, EXAMPLE_CHARACTERS_MAX)}" for kind, each in errors)
    )
    is_unicode = (sys.stdout.encoding or "").lower().startswith("utf")
    click.echo("\n".join(["", *plot(result, BLOCKS if is_unicode else ASCII_BLOCKS), ""]))
    if failed := lowest_failed(run.trials):
        _print("judged at", f"{_rate(failed.per_second)}, the lowest rate that did not pass")
    waits = sorted(facts.waits.items(), key=lambda item: -item[1].share)
    _print("time spent", ", ".join(f"{percent(w.share)} {place.value}" for place, w in waits if w.share >= 0.005))
    _print("busy", ", ".join(_busy_parts(facts)))
    _print("limited by", *(f"{TITLES[each.bottleneck]}. {advice(each.text)}" for each in judge(facts)))
    _print("idle nodes", facts.idle_nodes or "")
    _print("not checked", *(f"{what}: {reason}" for what, reason in facts.not_checked.items()))


def _print(label: str, *paragraphs: str) -> None:
    for paragraph in paragraphs:
        for line in textwrap.wrap(printable(paragraph), TEXT_COLUMNS - LABEL_COLUMNS, break_on_hyphens=False):
            click.echo(f"{label:<{LABEL_COLUMNS}}{line}")
            label = ""


def _ms(seconds: float) -> str:
    return f"{seconds * 1000:,.1f} ms"


def _rate(per_second: float) -> str:
    return f"{per_second:,.{1 if per_second >= 2 else 2}f} a second"


def _trial_text(trial: Trial) -> str:
    lost = trial.result.failed + trial.result.unsent
    p99 = f"p99 {_ms(trial.p99_seconds)}" if math.isfinite(trial.p99_seconds) else f"{lost:,} failed or not sent"
    is_behind = trial.outcome is Outcome.FELL_BEHIND
    outcome = f"fell behind at {_rate(trial.result.per_second)}" if is_behind else trial.outcome.value
    return f"{_rate(trial.per_second)} for {trial.seconds:g} s: {p99}, {outcome}"


def _warning(trials: list[Trial]) -> str:
    if (best := highest_passed(trials)) is not None and not is_confirmed(best):
        return (
            f"{_rate(best.per_second)} was held for only {best.seconds:g} s, which the burst of a rate limit may "
            f"allow. Confirm it with --rate {best.per_second:g} --duration {CONFIRMING_SECONDS:g}s, without --p99."
        )
    if (trial := uncertain_trial(trials)) is None:
        return ""
    rate = _rate(trial.per_second)
    return f"A trial of {trial.seconds:g} s was too short to be sure about {rate}. Pass a longer --duration."


def _answer(trials: list[Trial]) -> str:
    best = highest_passed(trials)
    reason = reason_to_end(trials)
    note = reason and f"; the search ended early, because {reason}"
    if best is None:
        return f"none passed{note}"
    return f"{_rate(best.per_second)}{'' if lowest_failed(trials) else ', the highest that was tried'}{note}"


def _busy_parts(facts: Facts) -> list[str]:
    parts = []
    if facts.nodes:
        node = max(facts.nodes, key=lambda each: each.loop.busy)
        parts.append(f"{node.name} {percent(node.loop.busy)}")
        if syncs := [each.sync_seconds for each in facts.nodes if each.sync_seconds is not None]:
            parts.append(f"disk {percent(max(each.disk_busy for each in facts.nodes))} ({_ms(max(syncs))} a sync)")
    loops = (("worker", facts.worker), ("generator", facts.generator))
    return parts + [f"{name} {percent(loop.busy)}" for name, loop in loops if loop is not None]


# ---------------------------------------------------------------- for programs


def _document(run: Run) -> dict[str, Any]:
    result, pace, findings, best = run.result, run.pace, judge(run.facts), highest_passed(run.trials)
    failed = lowest_failed(run.trials)
    return {
        "target": run.name,
        "in_flight": None if isinstance(pace, Rate) else pace.calls,
        "rate": pace.per_second if isinstance(pace, Rate) else None,
        "seconds": round(result.seconds, 3),
        "succeeded": result.succeeded,
        "failed": result.failed,
        "unsent": result.unsent,
        "per_second": round(result.per_second, 2),
        "throughput_seconds": round(result.throughput.seconds, 3),
        "throughput_calls": result.throughput.calls,
        "latency_ms": _latencies(result.latencies),
        "errors": {kind: {"count": each.count, "example": each.example} for kind, each in result.errors.items()},
        "series": [
            {
                "at_seconds": point.at_seconds,
                "per_second": round(point.per_second, 2),
                "failed": point.failed,
                "latency_ms": _latencies(point.latencies),
            }
            for point in points_of(result, INTERVALS_MAX)
        ],
        "highest_rate": None if best is None else best.per_second,
        "lowest_failed_rate": None if failed is None else failed.per_second,
        "ended_early": (reason_to_end(run.trials) or None) if run.trials else None,
        "confirmed": None if best is None else is_confirmed(best),
        "trials": [
            {
                "rate": trial.per_second,
                "p99_ms": _number_ms(trial.p99_seconds),
                "passed": trial.passed,
                "outcome": trial.outcome.value,
                "seconds": trial.seconds,
                "per_second": round(trial.result.per_second, 2),
            }
            for trial in run.trials
        ],
        "warning": _warning(run.trials) or None,
        "limited_by": findings[0].bottleneck.value,
        "findings": [{"limited_by": each.bottleneck.value, "text": advice(each.text)} for each in findings],
        "idle_nodes": run.facts.idle_nodes,
        "not_checked": dict(run.facts.not_checked),
        "facts": _facts_document(run.facts),
    }


def _facts_document(facts: Facts) -> dict[str, Any]:
    return {
        "time_spent": {place.name.lower(): round(wait.share, 3) for place, wait in facts.waits.items()},
        "backlog": {place.name.lower(): round(wait.share, 3) for place, wait in facts.backlog.items()},
        "nodes": [
            {
                "name": node.name,
                "loop": _loop(node.loop),
                "disk_busy": round(node.disk_busy, 3),
                "sync_ms": _number_ms(node.sync_seconds),
            }
            for node in facts.nodes
        ],
        "worker": _loop(facts.worker),
        "generator": _loop(facts.generator),
    }


def _loop(loop: LoopUse | None) -> dict[str, float] | None:
    return None if loop is None else {"running": round(loop.running, 3), "waiting_for_core": round(loop.delayed, 3)}


def _latencies(latencies: Histogram) -> dict[str, float | None]:
    percentiles = {name: _number_ms(latencies.percentile(each)) for name, each in PERCENTILES.items()}
    return {"mean": _number_ms(latencies.mean), **percentiles}


def _number_ms(seconds: float | None) -> float | None:
    """JSON has neither NaN nor infinity."""
    return round(seconds * 1000, 3) if seconds is not None and math.isfinite(seconds) else None
