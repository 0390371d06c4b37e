"""``holdfast sql``: runs a query on the live cluster and prints a table, JSON or CSV."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Iterator, Sequence
from typing import Any

import click

from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.common.failure import USAGE, CommandFailed
from holdfast_cluster.cli.common.options import client_options
from holdfast_cluster.cli.common.output import print_json, print_table
from holdfast_cluster.cli.common.target import read_argument
from holdfast_proto.notation.text import Unreadable, decode, with_plain_line_ends

_FORMULA_PREFIXES = tuple("=+-@\t\r＝＋－＠")
"""A spreadsheet evaluates a cell that starts with one of these characters as a formula."""
BYTE_ORDER_MARK = "\ufeff"
"""Without this mark, Excel decodes the file with the machine's code page."""


@click.command(short_help="Query the cluster with SQL.")
@click.argument("statement")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, with spreadsheet formulas escaped.")
@client_options
def sql(statement: str, as_csv: bool, address: str, as_json: bool) -> None:
    """Run one SELECT over the live cluster.

    "SHOW TABLES" lists the tables. As STATEMENT, "@path" reads a file and "-" reads stdin.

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
        print_table(columns, [[_format_cell(value) for value in row] for row in rows], empty="no rows")


def _read_statement(argument: str) -> str:
    try:
        text = decode(read_argument(argument, "STATEMENT"))
    except Unreadable as error:
        raise CommandFailed(f"STATEMENT {error}", USAGE) from None
    is_from_file = argument == "-" or argument.startswith("@")
    return with_plain_line_ends(text) if is_from_file else text


def _format_cell(value: Any) -> str:
    return "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _csv(columns: Sequence[str], rows: Sequence[Sequence[Any]]) -> bytes:
    target = io.StringIO()
    writer = csv.writer(target)
    writer.writerow(map(_escape_formula, columns))
    writer.writerows(map(_cells, rows))
    return (BYTE_ORDER_MARK + target.getvalue()).encode("utf-8", "replace")


def _cells(row: Sequence[Any]) -> Iterator[Any]:
    for value in row:
        yield (
            _escape_formula(value)
            if isinstance(value, str)
            else value
            if isinstance(value, int | float)
            else _format_cell(value)
        )


def _escape_formula(value: str) -> str:
    return f"'{value}" if value.startswith(_FORMULA_PREFIXES) else value
