"""The table in the user's database with a row for each committed or failed transaction step, and its statements.

A row is inserted before the function runs, so a second execution waits at the primary key until the first has ended.
Until the result is stored, its column ``unfinished`` refers to a table that is always empty. That constraint is checked
at the commit, so PostgreSQL itself refuses a commit by the function, however it is sent.

A row without a result is a *fence*: it names the latest attempt in which the step has failed or was repeated. Earlier
attempts can't claim it. That attempt and later ones can, and their rollback restores the fence.

On PostgreSQL, a first execution never searches the table. Under SERIALIZABLE a search locks an index page or the whole
table, so unrelated steps would abort each other. The check of ``ON CONFLICT`` takes no such lock.
"""

from __future__ import annotations

from functools import cache

TABLE = "holdfast_transactions"
GUARD_TABLE = "holdfast_transactions_guard"
GUARD_CONSTRAINT = "holdfast_transactions_unfinished"

_SCHEMA = f"""\
CREATE TABLE IF NOT EXISTS {GUARD_TABLE} (id {{integer}} NOT NULL PRIMARY KEY);  -- stays empty
CREATE TABLE IF NOT EXISTS {TABLE} (
    reference {{text}} NOT NULL PRIMARY KEY,
    cluster {{bigint}} NOT NULL,
    history {{bigint}} NOT NULL,  -- when the cluster had last been restored, or 0
    invocation {{text}} NOT NULL,
    step {{text}} NOT NULL,
    arguments {{text}},  -- their digest; NULL matches any
    result {{bytes}},
    fence {{text}},  -- until there is a result: attempts before this one may not commit
    gone_at_ms {{bigint}},  -- when the cluster first reported that it no longer has the invocation
    unfinished {{integer}},  -- set only inside the transaction, so that the step's function can't commit it
    CONSTRAINT {GUARD_CONSTRAINT} FOREIGN KEY (unfinished)
        REFERENCES {GUARD_TABLE} (id) DEFERRABLE INITIALLY DEFERRED
);
"""
SCHEMAS = {
    "postgresql": _SCHEMA.format(text="text", integer="integer", bigint="bigint", bytes="bytea"),
    "sqlite": _SCHEMA.format(text="TEXT", integer="INTEGER", bigint="INTEGER", bytes="BLOB"),
}

_WRITE = (
    f"INSERT INTO {TABLE} AS own (reference, cluster, history, invocation, step, arguments, fence, unfinished) "
    "VALUES (:reference, :cluster, :history, :invocation, :step, :arguments, :fence, {unfinished}) "
    "ON CONFLICT (reference) DO UPDATE SET history = excluded.history, invocation = excluded.invocation, "
    "arguments = excluded.arguments, fence = excluded.fence, unfinished = excluded.unfinished, gone_at_ms = NULL "
    "WHERE own.fence <= excluded.fence"
)
"""Changes nothing if the row has a result, and therefore no fence, or if a later attempt has fenced it."""
CLAIM = _WRITE.format(unfinished="1")
FENCE = _WRITE.format(unfinished="NULL")
READ = f"SELECT arguments, result, fence FROM {TABLE} WHERE reference = :reference"
_LINE = "reference || CASE WHEN fence IS NULL THEN ' ' || coalesce(arguments, '') ELSE '' END"
SQLITE_LOCK = f"DELETE FROM {TABLE} WHERE 0"
"""Takes the write lock. SQLite waits for that only in a transaction that has read nothing yet."""
SQLITE_READ_MANY = (
    f"SELECT group_concat({_LINE}, char(10)) FROM {TABLE} WHERE reference IN (SELECT value FROM json_each(:many))"
)
POSTGRES_READ_MANY = (
    f"SELECT string_agg({_LINE}, chr(10)) FROM {TABLE} "
    "WHERE reference = ANY(ARRAY(SELECT json_array_elements_text(CAST(CAST(:many AS text) AS json))))"
)
"""Both take a JSON array of references. They return a line for each row, which has a space unless it is a fence."""
SQLITE_FINISH = (
    f"UPDATE {TABLE} SET result = :result, fence = NULL, unfinished = NULL "
    "WHERE reference = :reference AND unfinished = 1"
)
POSTGRES_CLAIM = (
    f"{CLAIM} RETURNING (pg_identify_object(CAST('pg_class' AS regclass), tableoid, 0)).identity, "
    "current_setting('role')"
)
"""Returns the table's qualified name and the role, because the function may set another search path or role."""
SWITCH_ROLE = "SELECT current_setting('role'), set_config('role', :role, true)"
"""Returns the previous role first."""


@cache
def postgres_finish(qualified_name: str) -> str:
    """Return the statement that stores the result. It returns true only if the unfinished row was still there."""
    if qualified_name.startswith('"'):  # The drivers would take a colon or a percent sign for a parameter.
        qualified_name = "U&" + qualified_name.translate({ord(each): f"\\{ord(each):04X}" for each in "\\:%"})
    return (
        f"INSERT INTO {qualified_name} AS own (reference, cluster, history, invocation, step, unfinished) "
        "VALUES (:reference, 0, 0, '', '', 1) ON CONFLICT (reference) "
        "DO UPDATE SET result = :result, fence = NULL, unfinished = NULL "
        "WHERE own.unfinished = 1 RETURNING unfinished IS NULL"
    )
