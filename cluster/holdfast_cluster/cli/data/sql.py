"""``holdfast sql``: a statement over the live cluster, its answer as a table, JSON or a file for spreadsheets."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator, Sequence
from typing import Any

import click

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_cluster.cli.common.options import connected
from holdfast_cluster.cli.common.output import print_json, print_table
from holdfast_cluster.cli.common.target import read_argument
from holdfast_proto.text import Unreadable, decode

_FORMULA = tuple("=+-@\t\r＝＋－＠")
"""A text that begins so would be calculated by a spreadsheet."""
BYTE_ORDER_MARK = "\ufeff"
"""Else Excel takes the file for one in the code page of the machine."""


@click.command(short_help="Query the cluster with SQL.")
@click.argument("statement")
@click.option("--csv", "as_csv", is_flag=True, help="For spreadsheets: text stays text, no formula is run.")
@connected
def sql(statement: str, as_csv: bool, address: str, as_json: bool) -> None:
    """Run one SELECT over the live cluster.

    Tables hold invocations, journals, state, promises, services, deployments, nodes and more; "SHOW TABLES" lists them.
    As STATEMENT, "@path" reads a file and "-" reads stdin.

    \b
    Examples:
      holdfast sql "SHOW TABLES"
      holdfast sql "SELECT status, count(*) FROM sys_invocation GROUP BY status"
      holdfast sql "SELECT service_key, value_utf8 FROM state WHERE service_name = 'counter'" --csv > state.csv
      holdfast sql @report.sql
    """
    statement = _read_statement(statement)
    with connect(address) as node:
        columns, rows = node.query(statement)
    if as_json:
        print_json({"rows": [dict(zip(columns, row, strict=True)) for row in rows]})
    elif as_csv:
        click.echo(_csv(columns, rows), nl=False)
    else:
        print_table(columns, [[_shown(value) for value in row] for row in rows], empty="no rows")


def _read_statement(argument: str) -> str:
    """Raises CommandFailed."""
    try:
        text = decode(read_argument(argument, "STATEMENT"))
    except Unreadable as error:
        raise CommandFailed(f"STATEMENT {error}", USAGE) from None
    is_saved = argument == "-" or argument.startswith("@")
    return text.replace("\r\n", "\n").replace("\r", "\n") if is_saved else text


def _shown(value: Any) -> str:
    return "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _csv(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> bytes:
    target = io.StringIO()
    writer = csv.writer(target)
    writer.writerow(map(_as_text, columns))
    writer.writerows(map(_cells, rows))
    return (BYTE_ORDER_MARK + target.getvalue()).encode("utf-8", "replace")


def _cells(row: Sequence[Any]) -> Iterator[Any]:
    for value in row:
        yield _as_text(value) if isinstance(value, str) else value if isinstance(value, int | float) else _shown(value)


def _as_text(value: str) -> str:
    return f"'{value}" if value.startswith(_FORMULA) else value
