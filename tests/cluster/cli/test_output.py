"""The formatting of values, tables, durations and progress."""

from __future__ import annotations

import io
import time
from types import SimpleNamespace
from typing import Any

import click
import pytest
from click.testing import CliRunner

from holdfast_cluster.admin.cluster.findings import finding_of
from holdfast_cluster.admin.documents import document_of, value_of
from holdfast_cluster.cli.cluster.status import _print_status
from holdfast_cluster.cli.cluster.tables import node_table
from holdfast_cluster.cli.cluster.top import state_of
from holdfast_cluster.cli.common import output
from holdfast_cluster.cli.common.durations import format_span
from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.common.live_view import LiveView
from holdfast_cluster.cli.common.options import client_options
from holdfast_cluster.cli.common.output import Progress, advice, one_line, print_fields, print_table
from holdfast_cluster.cli.services.commands import format_payload
from holdfast_cluster.core.troubles import kinds
from holdfast_proto import admin_pb2
from holdfast_proto import endpoint_pb2 as ep


@pytest.mark.parametrize(
    ("milliseconds", "expected"),
    [
        (-5, "0 ms"),
        (0, "0 ms"),
        (999, "999 ms"),
        (1_000, "1.0 s"),
        (59_940, "59.9 s"),
        (60_000, "1m 0s"),
        (310_000, "5m 10s"),
        (7_380_000, "2h 3m"),
        (47 * 3_600_000, "47h 0m"),
        (97 * 3_600_000, "4d 1h"),
    ],
)
def test_durations_are_formatted_briefly(milliseconds: int, expected: str) -> None:
    assert format_span(milliseconds) == expected


@pytest.mark.parametrize(
    ("raw", "value"),
    [
        (b"", None),
        (b'{"a": 1}', {"a": 1}),
        (b"null", None),
        (b"plain", "plain"),
        ("ä".encode(), "ä"),
        (b"\xff", {"base64": "/w=="}),
    ],
)
def test_bytes_are_json_or_text_or_base64(raw: bytes, value: Any) -> None:
    assert value_of(raw) == value


def test_lines_are_cut_and_joined() -> None:
    assert one_line("a\n  b\tc", 10) == "a b c"
    assert one_line("x" * 20, 10) == "x" * 9 + "…"


def test_tables_are_not_cut_when_they_are_piped(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(["name", "count>"], [["[bold]x[/]", "1"], ["y" * 300, "12,345"]], empty="none")
    lines = capsys.readouterr().out.splitlines()
    assert [line.split() for line in lines[2:]] == [["[bold]x[/]", "1"], ["y" * 300, "12,345"]]
    assert lines[2].rstrip().endswith("      1"), "numbers are right-aligned"


def test_ids_are_whole_in_a_narrow_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    rows = [["inv_1" + "x" * 33, "orders/customer-1234567890/place", "completed", "took 7 ms"]]
    print_table(["id", "target", "status", "info"], rows, empty="none")
    assert capsys.readouterr().out.splitlines()[2].split("   ") == rows[0]

    print_table(["id", "info"], [["inv_1", "word " * 30]], empty="none")
    assert len(capsys.readouterr().out.splitlines()[2]) <= 80, "the last column wraps if it fits"


def test_control_characters_from_clients_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    key = "a\x1b[2J\x9b\nb\u202e"
    print_table(["key"], [[key]], empty="none")
    print_fields([("key", key)])
    CommandFailed(f"no {key}").show()
    shown = capsys.readouterr()
    assert shown.out.splitlines()[2:] == ["a\\x1b[2J\\x9b\\nb\\u202e", "key  a\\x1b[2J\\x9b\\nb\\u202e"]
    assert shown.err == "holdfast: no a\\x1b[2J\\x9b\n  | b\\u202e\n"


def test_json_escapes_control_characters(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_json("ä\x9b\u2028\u202e")
    assert capsys.readouterr().out == '"ä\\u009b\\u2028\\u202e"\n'


@pytest.mark.parametrize(("terminal", "shown"), [(True, "a\\x1b[2J\nb\n"), (False, "a\x1b[2J\nb\n")])
def test_a_value_is_escaped_on_a_terminal_and_unchanged_in_a_pipe(capsys, monkeypatch, terminal, shown) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: terminal)
    output.print_value(b"a\x1b[2J\nb")
    assert capsys.readouterr().out == shown


def test_an_empty_table_is_reported_on_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    print_table(["name"], [], empty="nothing here")
    assert capsys.readouterr() == ("", "nothing here\n")


def test_fields_without_a_value_are_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    print_fields([("id", "x"), ("failure", ""), ("deployment", "dp_1")])
    assert capsys.readouterr().out == "id          x\ndeployment  dp_1\n"


def test_documents_have_every_field_under_its_name() -> None:
    message = admin_pb2.Deployment(id="dp_1", created_at_ms=2**53, metadata={"a": "b"})
    message.services.add(name="s", revision=1)
    document = document_of(message)
    assert document["created_at_ms"] == 2**53, "a number, unlike the string in protobuf's JSON mapping"
    assert document["services"] == [{"name": "s", "revision": 1, "latest": False}]
    assert document["metadata"] == {"a": "b"}
    assert document_of(admin_pb2.Invocation())["key"] is None
    assert document_of(admin_pb2.Invocation(key="", status=admin_pb2.BACKING_OFF)).items() >= {
        ("key", ""), ("status", "backing_off")
    }  # fmt: skip


@pytest.mark.parametrize(
    ("schema", "content_type", "expected"),
    [
        ("", "", "nothing"),
        ("", "application/octet-stream", "application/octet-stream"),
        ('{"type": "string"}', "application/json", "string"),
        ('{"type": "array", "items": {"type": "integer"}}', "application/json", "list of integer"),
        ('{"type": "object", "properties": {"a": {}, "b": {}}}', "application/json", "{a, b}"),
        ('{"anyOf": [{"type": "integer"}, {"type": "null"}]}', "application/json", "integer or null"),
        ('{"$ref": "#/$defs/Episode"}', "application/json", "Episode"),
        ('{"type": ["integer", "null"]}', "application/json", "integer or null"),
        ("{}", "application/json", "anything"),
        ("true", "application/json", "anything"),
    ],
)
def test_schemas_are_summarized(schema: str, content_type: str, expected: str) -> None:
    assert format_payload(ep.Payload(json_schema=schema, content_type=content_type)) == expected


# ---------------------------------------------------------------- progress


class Terminal(io.StringIO):
    def __init__(self, is_terminal: bool) -> None:
        super().__init__()
        self.is_terminal = is_terminal

    def isatty(self) -> bool:
        return self.is_terminal


@pytest.fixture
def times(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The times that the clock will return next."""
    upcoming: list[float] = []
    monkeypatch.setattr(output, "time", SimpleNamespace(monotonic=lambda: upcoming.pop(0)))
    return upcoming


def drawn(monkeypatch: pytest.MonkeyPatch, times: list[float], *moments: float, is_terminal: bool = True) -> str:
    terminal = Terminal(is_terminal)
    monkeypatch.setattr("sys.stderr", terminal)
    times.extend((0.0, *moments))
    with Progress() as shown:
        for number in range(len(moments)):
            shown.show(f"step {number}")
    return terminal.getvalue()


def test_progress_is_shown_on_a_terminal_and_then_erased(monkeypatch: pytest.MonkeyPatch, times: list[float]) -> None:
    assert drawn(monkeypatch, times, 1.0, 1.01, 2.0) == "\rstep 0\rstep 2\r      \r"


def test_short_operations_show_no_progress(monkeypatch: pytest.MonkeyPatch, times: list[float]) -> None:
    assert drawn(monkeypatch, times, 0.1, 0.4) == ""


def test_progress_is_not_written_to_files(monkeypatch: pytest.MonkeyPatch, times: list[float]) -> None:
    assert drawn(monkeypatch, times, 1.0, 2.0, is_terminal=False) == ""


def test_a_long_table_looks_like_a_short_one(monkeypatch, capsys):
    columns = ["#>", "name", "", "detail"]
    rows = [[str(n), "日本" * (n % 3), "●", "a\nb" if n % 5 else ""] for n in range(40)]
    print_table(columns, rows, empty="")
    short = capsys.readouterr().out
    monkeypatch.setattr(output, "LONG_TABLE_ROWS", 10)
    print_table(columns, rows, empty="")
    assert capsys.readouterr().out == short


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--address", "127.0.0.1:9"], "`holdfast status --address 127.0.0.1:9` or `holdfast config --help`"),
        ([], "`holdfast status` or `holdfast config --help`"),
    ],
)
def test_suggested_commands_address_the_same_node(options: list[str], expected: str) -> None:
    @click.command()
    @client_options
    def command(address: str, as_json: bool) -> None:
        click.echo(advice("`holdfast status` or `holdfast config --help`"))

    result = CliRunner().invoke(command, options, env={"HOLDFAST_ADDRESS": "127.0.0.1:7"})
    assert result.stdout == f"{expected}\n"


def test_a_problem_that_only_gets_older_is_no_news() -> None:
    def state(address: str, age_s: int) -> object:
        since_ms = int(1_000 * (time.time() - age_s))
        trouble = admin_pb2.Trouble(kind=admin_pb2.Trouble.UNREACHABLE, address=address, since_ms=since_ms, reason="?")
        return state_of(admin_pb2.ClusterStatus(findings=[finding_of(kinds.describe(trouble))]))

    assert state("shop:9080", 61) == state("shop:9080", 86_400) != state("bank:9080", 61)


def test_a_log_gets_only_the_frames_that_are_news(capsys: pytest.CaptureFixture[str]) -> None:
    with LiveView(full_screen=False) as view:
        view.show(["a", "b"])
        view.show(["c"], is_news=False)
    assert capsys.readouterr().out == "a\nb\n\n"


@pytest.mark.parametrize(("led", "shown"), [(2, "2"), (1, "1+"), (0, "?")])
def test_the_replicas_of_partitions_without_a_leader_count_as_unknown(led: int, shown: str) -> None:
    partitions = [{"leader": "a", "replicas": [{"node": "a"}]} if number < led else {} for number in range(2)]
    columns, [row] = node_table(admin_pb2.ClusterStatus(nodes=[{"name": "a", "keeps": led}], partitions=partitions))
    assert row[columns.index("holds>")] == shown


def test_an_error_with_a_subject_suggests_the_address_once() -> None:
    @click.command()
    @client_options
    def fail(address: str, as_json: bool) -> None:
        raise CommandFailed("see `holdfast status`").about("inv_1")

    shown = CliRunner().invoke(fail, ["--address", "127.0.0.1:1"]).stderr
    assert "inv_1: see `holdfast status --address 127.0.0.1:1`" in shown


def test_status_shows_a_trouble_of_a_node_once(capsys: pytest.CaptureFixture[str]) -> None:
    full = kinds.describe(admin_pb2.Trouble(kind=admin_pb2.Trouble.DISK_FULL, subject="node-7", reason="it is full"))
    paused = kinds.describe(admin_pb2.Trouble(kind=admin_pb2.Trouble.PAUSED, service="shop", handler="pay"))
    _print_status(admin_pb2.StatusResponse(findings=[finding_of(full)], troubles=[paused, full]))
    assert capsys.readouterr().out.count(full.summary) == 1
