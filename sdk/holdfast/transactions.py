"""Transaction steps: writes to your own database that are committed exactly once.

::

    @transaction_step(sessionmaker(engine))
    def take(session: Session, item: str) -> int:
        stock = session.get_one(Stock, item, with_for_update=True)
        stock.count -= 1
        return stock.count

    left = await ctx.run(take, "tea")

The step's reference and its result are stored in the same transaction as the function's writes, in the table that
`schema` creates. A repetition of the step finds that row, and returns the stored result without calling the function.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Concatenate, ParamSpec, TypeVar

from holdfast._transactions import table
from holdfast._transactions.drivers import isolation_level
from holdfast._transactions.libraries.connecting import Connections
from holdfast._transactions.wrapper import wrap
from holdfast.errors import DefinitionError
from holdfast.resources import Needed

P = ParamSpec("P")
R = TypeVar("R")


def transaction_step(
    connect: Callable[[], Any], /, *, identity: Callable[..., object] | None = None, isolation: str | None = None
) -> Callable[[Callable[Concatenate[Any, P], R]], Callable[P, R]]:
    """Decorate a function that ``ctx.run`` or a saga runs in a transaction, which is committed exactly once.

    ``connect`` returns a new connection or session of sqlite3, aiosqlite, psycopg, asyncpg, SQLAlchemy or SQLModel, or
    a context manager that yields one: a ``sessionmaker``, ``engine.connect`` or ``pool.connection``, for example. It
    may also be ``needs(provider)``, for a provider of such a function. The decorated function gets the connection as
    its first argument. Its commits and rollbacks act on a savepoint. An ``async def`` needs an async connection.

    Each step opens and closes its own connection, unless it shares that of its caller. A session is flushed after the
    function, so a model that you return has its id. A test can point a ``sessionmaker`` at its own database with
    ``configure(bind=...)``.

    ``isolation`` is "read committed", "repeatable read" or "serializable", with every library and with Django. The
    default is the connection's own level. After a serialization failure, even one that your code has caught, after a
    deadlock, or if SQLite is locked, the function is called again in a new transaction. Holdfast tries up to 20 times
    within 10 seconds, and then the step's retry policy applies.

    ``identity`` tells apart the calls that one step makes directly, as in a loop. It takes the function's other
    parameters, or some of them by name, and returns plain data: ``identity=lambda account: account.id``. The step then
    commits once for each identity, in any order. Such calls may share their caller's connection or session, which
    stays open. The caller's uncommitted changes are committed with a call that succeeds, and stay pending otherwise.

    **Without an identity**, such calls are matched by their position, and their arguments are compared:

    * plain data, or a query result without a primary key, such as a ``sqlite3.Row`` or a pandas frame, by its values;
    * a saved row of Django, SQLAlchemy or SQLModel by its table and primary key;
    * an unsaved row of Django or SQLAlchemy only by its foreign keys, and its columns with ``unique=True``;
    * another object by its attribute ``id`` or ``pk``, or one like the ``account_id`` of an ``Account``.

    All other objects, such as API clients, count as equal, unless their attributes show that a committed one has moved
    to another position. The other columns of unsaved rows, except times, count once two calls differ in nothing else.

    **In a shared session**, the caller's objects stay in the session, but the function's queries read the database, not
    the rows that the caller has cached. ``connect`` may be called twice for one step. A thread's ``scoped_session`` is
    removed when the outer step ends. Inside a transaction step, a helper's ``db.session.remove()`` only closes the
    session, so that later writes stay in the transaction.

    The warning about changes that a failed call has left pending covers a model that you had changed before every call,
    unless you then set the same attribute again or repeat the same call. It can't tell that SQL has undone a change.

    **Helpers that commit** may use:

    * with SQLAlchemy and SQLModel, ``commit()``, ``rollback()``, ``begin()``, ``begin_nested()`` and ``close()`` of the
      step's session or connection;
    * with psycopg, ``commit()``, ``rollback()``, ``transaction()`` and ``close()``;
    * with asyncpg, ``transaction()``;
    * with aiosqlite, ``commit()``, ``rollback()``, and ``BEGIN`` with its ``COMMIT`` as SQL;
    * with sqlite3, the same as with aiosqlite, and ``with db:``, ``executescript``, ``close()`` and pandas' ``to_sql``;
    * with Django, ``atomic()``, also with ``durable=True``, ``set_rollback()``, and ``set_autocommit(False)`` with
      ``commit()`` and ``rollback()``.

    The step is still one transaction. Other connections see its writes only when the step ends. Locks and ``SET LOCAL``
    last until then, and deferred constraints are checked then. If the function ends the real transaction, or if its
    result can't be stored, Holdfast discards the transaction and pauses the invocation. If the result is too large,
    it discards the transaction too, and the step raises TerminalError (413).

    **After an error**, Holdfast asks the database whether an attempt has committed. If none has, it keeps all earlier
    attempts from committing later, even one in a frozen process. If this check fails, the step is retried, even after a
    ``TerminalError``.
    """
    if not (isinstance(connect, Needed) or callable(connect)) or hasattr(connect, "cursor"):
        raise DefinitionError(
            "transaction_step takes a function that opens a connection or session for each step, such as "
            f"sessionmaker(engine) or pool.connection, not a value of type {type(connect).__name__}"
        )
    open_driver = Connections(isolation_level(isolation)).open
    return lambda function: wrap(function, open_driver, connect, identity=identity, takes_connection=True)


def schema(database: str) -> str:
    """Return the SQL that creates the tables if they don't exist; ``database`` is "postgresql" or "sqlite"."""
    if database not in table.SCHEMAS:
        raise ValueError(f"transaction steps support {' and '.join(table.SCHEMAS)}, not {database!r}")
    return table.SCHEMAS[database]
