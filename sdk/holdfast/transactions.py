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

    ``isolation`` is a level such as "serializable"; the default is the connection's own. After a serialization failure,
    the function is called again in a new transaction.

    ``identity`` tells apart the calls that one step makes directly, as in a loop. It takes the function's other
    parameters, or some of them by name, and returns plain data: ``identity=lambda account: account.id``. The step then
    commits once for each identity, in any order. Such calls may share their caller's connection or session, which
    stays open. The caller's uncommitted changes are committed with a call that succeeds, and stay pending otherwise.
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
