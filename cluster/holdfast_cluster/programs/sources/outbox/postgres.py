"""The connection of an outbox reader to PostgreSQL, directly or through a pooler such as PgBouncer.

A pooler in transaction mode gives each transaction another session. So correctness depends on no session state: there
are no prepared statements, and settings and locks last for one transaction. A direct connection also uses its session,
for speed only: it listens for new rows, and other readers take over as soon as it ends.

The reader starts an invocation for each row of the app's outbox table, after numbering the rows with positions. The
lease, a row of the reader table, identifies the one reader that is active.
"""

from __future__ import annotations

import os
import re
import selectors
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import psycopg
from psycopg import errors
from psycopg.conninfo import conninfo_to_dict

from holdfast import outbox
from holdfast_cluster.programs.sources.outbox.database import DatabaseFailed, TableUnusable, id_list
from holdfast_cluster.programs.sources.outbox.numbering import UNKNOWN_HOLDER
from holdfast_cluster.programs.sources.outbox.row import InvalidRow
from holdfast_proto.notation.text import Unreadable

POOLED_POLL_INTERVAL_SECONDS = 0.1
"""Time between two queries for new rows behind a pooler, where LISTEN does not work."""
SETUP_LOCK = 0x686F6C64_66617375
"""The advisory lock under which the tables are created."""

_CONNECTION_DEFAULTS = {
    "application_name": "holdfast outbox",
    "connect_timeout": "10",
    "target_session_attrs": "read-write",  # of several hosts, take the primary
}
"""Used unless the address sets them."""
_TIMEOUTS = "SET LOCAL lock_timeout = '5s'; SET LOCAL statement_timeout = '15s';"
"""The server gives up before the reader does. Otherwise each attempt would leave a backend that waits for a lock."""
_PLANNER = "SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off; SET LOCAL jit = off;"
"""Use the primary key. Statistics are always stale for a table that is mostly empty, and with them the planner scans
and sorts the whole backlog for each batch. The inflated cost of the remaining scans must not trigger compilation."""
_BEGIN = f"""BEGIN ISOLATION LEVEL READ COMMITTED; {_TIMEOUTS} {_PLANNER}
    SET LOCAL idle_in_transaction_session_timeout = '10s'; SET LOCAL tcp_user_timeout = '10s';
    SELECT set_config('synchronous_commit', 'on', true) WHERE current_setting('synchronous_commit') = 'off'"""
"""The server frees the locks of a reader that freezes or vanishes in a transaction. Commits are synchronous, because a
row whose position was lost in a crash of the server would be sent twice."""


class PostgresDatabase:
    """Implements `database.Database`."""

    placeholder = "%s"
    for_update = "FOR UPDATE"
    size_bytes = "octet_length({})"
    renews_lease = True

    def __init__(self, url: str) -> None:
        """Raises Unreadable."""
        try:
            given = conninfo_to_dict(url)
        except psycopg.Error as error:
            # libpq quotes the part that it can't parse, which may be the password. Only a parameter's name is safe.
            reason = str(error).strip()
            if not reason.startswith("invalid URI query parameter"):
                reason = re.sub(r'".*"', '"..."', reason, flags=re.DOTALL)
            raise Unreadable(f"the database's address: {reason}") from None
        self._parameters: dict[str, Any] = {**_CONNECTION_DEFAULTS, **given, "client_encoding": "UTF8"}
        host, port, database = (str(given.get(name, "")) for name in ("host", "port", "dbname"))
        if "@" in host[1:] or not re.fullmatch(r"[0-9,]*", port):  # the rest of a password, which logs must not show
            raise Unreadable(
                "the database's address has no valid host and port; in a password write @ as %40, / as %2F"
            )
        self.name = f"postgresql://{host}/{database}"
        self.location = self._address = f"postgresql://{host}:{port}/{database}" if port else self.name
        self.outbox_table = self.reader_table = ""
        self.session = UNKNOWN_HOLDER
        self._connection: psycopg.Connection[Any] | None = None
        self._socket: socket.socket | None = None  # a duplicate of the connection's socket, for `abort` and `wait`
        self._in_transaction = False
        self._notified = False
        self._abort_reason = ""

    def connect(self) -> None:
        self._abort_reason = self.outbox_table = ""
        with self._failures():
            self._connection = psycopg.connect(
                autocommit=True, prepare_threshold=None, cursor_factory=psycopg.ClientCursor, **self._parameters
            )
            self._connection.add_notify_handler(self._on_notification)
            self._socket = socket.socket(fileno=os.dup(self._connection.fileno()))

    def prepare(self) -> bool:
        if self.outbox_table:
            return True
        with self.transaction():
            self._find_tables()
            self._ensure_replica_identity()
        # A pooler makes up the process id that it announces, because its client has no backend of its own.
        ((backend,),) = self.query("SELECT pg_backend_pid()")
        self.session = backend if backend == self._open().info.backend_pid else UNKNOWN_HOLDER
        if self.session != UNKNOWN_HOLDER:
            self._execute(f"LISTEN {outbox.TABLE}")
        return True

    def is_disconnected(self, holder: int) -> bool:
        sessions = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND datname = current_database()"
        return holder != UNKNOWN_HOLDER and not self.query(sessions, holder)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self._in_transaction = True
        try:
            self._execute(_BEGIN)
            yield
            self._execute("COMMIT")
        except BaseException:
            with suppress(DatabaseFailed):  # the connection is broken, which ends the transaction as well
                self._execute("ROLLBACK")
            raise
        finally:
            self._in_transaction = False

    def query(self, statement: str, *values: object) -> list[tuple[Any, ...]]:
        with self._failures():
            return self._execute(statement, *values).fetchall()

    def change(self, statement: str, *values: object) -> int:
        if self._open().info.parameter_status("server_encoding") not in ("UTF8", "SQL_ASCII"):
            # The reason for a refusal may contain characters that the database's encoding lacks.
            values = tuple(_ascii(each) if isinstance(each, str) else each for each in values)
        return self._execute(statement, *values).rowcount

    def load(self, ids: Sequence[int]) -> dict[int, Sequence[object] | InvalidRow]:
        columns = "id, service::text, handler::text, key::text, body::text, data, headers::text"
        select = f"SELECT {columns} FROM {self.outbox_table} WHERE id IN ({id_list(ids)})"
        if self._open().info.parameter_status("server_encoding") == "UTF8":
            return {row[0]: row[1:] for row in self.query(select)}
        # One value that has no equivalent in UTF-8 fails the whole query, so such rows are found by bisection.
        self._execute("SAVEPOINT load")
        with self._failures():
            try:
                rows = self._open().execute(select.encode(), ()).fetchall()
            except (errors.CharacterNotInRepertoire, errors.UntranslatableCharacter) as error:
                self._execute("ROLLBACK TO load; RELEASE load")
                if len(ids) == 1:
                    return {ids[0]: InvalidRow(f"its text can't be read as UTF-8: {error.diag.message_primary}")}
                return self.load(ids[: len(ids) // 2]) | self.load(ids[len(ids) // 2 :])
        self._execute("RELEASE load")
        return {row[0]: row[1:] for row in rows}

    def set_positions(self, positions: dict[int, int]) -> int:
        ids = f"'{{{id_list(list(positions))}}}'::bigint[]"
        new = f"'{{{id_list(list(positions.values()))}}}'::bigint[]"
        return self.change(
            f"UPDATE {self.outbox_table} AS stored SET position = given.position "
            f"FROM unnest({ids}, {new}) AS given (id, position) WHERE stored.id = given.id AND stored.id = ANY({ids})"
        )

    def wait(self, seconds: float) -> None:
        assert self._socket is not None, "the database is connected"
        if self.session == UNKNOWN_HOLDER:
            time.sleep(min(seconds, POOLED_POLL_INTERVAL_SECONDS))
        elif not self._notified:
            with selectors.DefaultSelector() as selector:  # the next query reads the notification, or the error
                selector.register(self._socket, selectors.EVENT_READ)
                selector.select(seconds)
        self._notified = False

    def abort(self, reason: str) -> None:
        """Shut the socket down. TCP's own time-outs would miss a frozen server, and a proxy whose server is gone."""
        if (duplicate := self._socket) is not None:
            self._abort_reason = reason
            with suppress(OSError):  # it has been closed in the meantime
                duplicate.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for each in (self._connection, self._socket):
            if each is not None:
                each.close()
        self._connection = self._socket = None

    def _find_tables(self) -> None:
        """Resolve the search path once, so that both tables are in one schema whichever session runs a statement."""
        find = "SELECT relnamespace::regnamespace::text FROM pg_class WHERE oid = to_regclass(%s)"
        if not self.query(find, outbox.TABLE):
            self._execute(f"SELECT pg_advisory_xact_lock({SETUP_LOCK})")
            self._execute(outbox.schema("postgresql"))
        ((schema,),) = self.query(find, outbox.TABLE)
        self.location = self._address if schema == "public" else f"{self._address} (schema {schema})"
        self.outbox_table = f"{schema.replace('%', '%%')}.{outbox.TABLE}"
        self.reader_table = f"{self.outbox_table}_reader"

    def _ensure_replica_identity(self) -> None:
        """Earlier releases created the reader's table without a key, and a published table needs one for updates."""
        name = self.reader_table.replace("%%", "%")
        lacks_identity = self.query(
            """SELECT 1 FROM pg_class AS class JOIN pg_namespace AS namespace ON namespace.oid = relnamespace
            JOIN pg_publication_tables ON schemaname = nspname AND tablename = relname
            WHERE class.oid = to_regclass(%s) AND relreplident = 'd'
            AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = class.oid AND indisprimary)""",
            name,
        )
        if lacks_identity:
            try:
                self._execute(f"ALTER TABLE {self.reader_table} REPLICA IDENTITY FULL")
            except DatabaseFailed as error:
                command = f"ALTER TABLE {name} REPLICA IDENTITY FULL"
                raise DatabaseFailed(
                    f"the table is in a publication, so its owner must run `{command}`: {error}"
                ) from None

    def _execute(self, statement: str, *values: object) -> psycopg.Cursor[Any]:
        """Send statements in one message, which outside a transaction is a transaction. Return the last result."""
        with self._failures():
            text = statement if self._in_transaction else f"{_TIMEOUTS} {_PLANNER} {statement}"
            cursor = self._open().execute(text.encode(), values)
            while cursor.nextset():
                pass
            return cursor

    def _open(self) -> psycopg.Connection[Any]:
        assert self._connection is not None, "the database is connected"
        return self._connection

    def _on_notification(self, notification: psycopg.Notify) -> None:
        self._notified = True

    @contextmanager
    def _failures(self) -> Iterator[None]:
        try:
            yield
        except (errors.InsufficientPrivilege, errors.UndefinedTable, errors.UndefinedColumn) as error:
            advice = "`holdfast outbox --sql postgresql` prints the tables, which the reader must be able to change"
            raise TableUnusable(str(error.diag.message_primary), advice) from None
        except psycopg.Error as error:
            # The details of an error may quote a row, and this message is shown to read-only tokens.
            raise DatabaseFailed(self._abort_reason or error.diag.message_primary or str(error)) from None


def _ascii(text: str) -> str:
    return text.encode("ascii", "backslashreplace").decode()
