"""Rows in memory behind the SQL engine, for comparing its answers with those of another database."""

import sqlite3
from collections import Counter
from functools import partial

from holdfast_cluster.admin.sql.callers import with_callers
from holdfast_cluster.admin.sql.columns import COLUMNS, ROW_COUNT
from holdfast_cluster.admin.sql.engine import run
from holdfast_cluster.admin.sql.scan.pages import value_test


class Twins:
    """The same rows behind the engine and in plain SQLite."""

    def __init__(self, **tables):
        self.tables = tables
        self.plain = sqlite3.connect(":memory:")
        for table, found in tables.items():
            names = [column.name for column in COLUMNS[table]]
            declared = ", ".join(f'"{column.name}" {column.type.declared}' for column in COLUMNS[table])
            self.plain.execute(f"create table {table} ({declared})")
            values = [[row.get(name) for name in names] for row in found]
            self.plain.executemany(f"insert into {table} values ({', '.join('?' * len(names))})", values)

    def passing(self, table, filters):
        tests = [(item.column, value_test(table, item)) for item in filters]
        return [row for row in self.tables[table] if all(test(row.get(column)) for column, test in tests)]

    def fetch(self, table, columns, filters):
        found = [tuple(map(row.get, columns)) for row in self.passing(table, filters)]
        if ROW_COUNT in columns:
            at = columns.index(ROW_COUNT)
            found = [(*row[:at], count, *row[at + 1 :]) for row, count in Counter(found).items()]
        yield found

    def newest(self, table, filters, skipped, oldest):
        found = sorted(self.tables[table], key=lambda row: row["id"])
        return 0, (row["id"] for row in sorted(found, key=lambda row: row["created_at"], reverse=not oldest))

    def result(self, statement):
        return run(statement, partial(with_callers, self.fetch), 10, newest=self.newest)

    def ask(self, statement):
        return self.result(statement).rows
