"""`holdfast status` gives each trouble one line in a table, and its remedy below."""

from __future__ import annotations

from os import terminal_size

import click
import pytest
from rich.cells import cell_len

from holdfast_cluster.cli.cluster.status import _print_status
from holdfast_cluster.cli.cluster.trouble_lines import line_of
from holdfast_cluster.cli.cluster.trouble_screen import trouble_screen
from holdfast_cluster.cli.common.output import commands_apart
from holdfast_cluster.core.troubles.kinds import KINDS, describe
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.remedy import as_command


def trouble(kind, reason="no route", **fields):
    return describe(pb.Trouble(kind=kind, service="bank", handler="pay", reason=reason, since_ms=1_000, **fields))


@pytest.fixture
def screen(monkeypatch):
    def lines_of(*troubles):
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        return click.unstyle(trouble_screen(troubles, terminal_size((80, 60)), now_ms=91_000)).splitlines()

    return lines_of


def test_errors_come_first_and_holds_are_no_warnings(screen):
    failing = trouble(pb.Trouble.FAILING, invocations=1_200, namespace="eu")
    lines = screen(trouble(pb.Trouble.SERVICE_PAUSED), trouble(pb.Trouble.PAUSED, invocations=2), failing)
    assert [" ".join(line.split()) for line in lines[2:5]] == [
        "1 error eu::bank/pay every attempt fails: no route 1,200 1m 30s",
        "2 warning bank/pay paused: no route 2 1m 30s",
        "3 hold bank service is paused - 1m 30s",
    ]
    assert f"{as_command(failing.repair)} --namespace eu" in map(str.strip, lines)


def test_only_a_failing_handler_leads_to_the_workers_of_its_namespace(screen):
    held = trouble(pb.Trouble.PAUSED, circumstance=pb.Trouble.BY_OPERATOR)
    lines = screen(trouble(pb.Trouble.FAILING, namespace="eu"), held, trouble(pb.Trouble.OVERLOADED))
    assert [line.strip() for line in lines if "workers list" in line] == ["holdfast workers list --namespace eu"]


def test_twenty_troubles_stay_on_the_screen_and_an_error_stays_text(screen):
    lines = screen(*[trouble(pb.Trouble.PAUSED, "\x1b[2J\n名前 `holdfast cluster pause` " * 9)] * 20)
    assert [cell_len(line) for line in lines[-23:-3] if "warning" in line and r"\x1b[2J" in line] == [80] * 20
    assert "cut to this window" in lines[-3]
    assert not any(line.strip().startswith("holdfast cluster") for line in lines)


def test_every_kind_has_a_few_words_and_an_unknown_one_has_its_summary():
    assert all(line_of(pb.Trouble(kind=kind)).condition for kind in KINDS)
    assert line_of(pb.Trouble(kind=250, summary="something new")).condition == "something new"


@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_pipe_gets_the_table_too(is_terminal, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    paused = trouble(pb.Trouble.SERVICE_PAUSED)
    _print_status(pb.StatusResponse(node="a", troubles=[paused, trouble(pb.Trouble.CLUSTER_PAUSED)]))
    out = capsys.readouterr().out
    assert ("needs attention: 2 holds" in out, paused.summary in out, "cut to" in out) == (True, True, False)


@pytest.mark.parametrize(
    ("troubles", "failed", "is_said"),
    [([], [], True), ([], ["3 calls remain failed"], False), ([trouble(pb.Trouble.SERVICE_PAUSED)], [], False)],
)
def test_only_a_healthy_status_finds_no_problem(troubles, failed, is_said, capsys):
    _print_status(pb.StatusResponse(node="a", troubles=troubles), failed)
    assert ("no problem" in capsys.readouterr().out) is is_said


def test_a_command_stands_alone_only_on_a_terminal(monkeypatch):
    command = "holdfast sources forget 'a`holdfast cluster pause`'"
    line = f"set a `timeout`, or run `{command}`; then wait"
    monkeypatch.setattr("sys.stdout.isatty", lambda: False)
    assert commands_apart(line) == line
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert commands_apart(line).splitlines() == ["set a `timeout`, or run", f"  {command}", "then wait"]
