"""Checks the private names of SQLAlchemy that its drivers use.

The drivers set most of these names on an instance, which succeeds even if SQLAlchemy no longer reads them. A missing
name only causes a warning, since it may concern a feature that the program does not use.
"""

from __future__ import annotations

from functools import cache
from pkgutil import resolve_name

from holdfast._sdk_logger import SdkLogger
from holdfast_proto.frameworks import require_use

logger = SdkLogger()

NEWEST_TESTED = "2.1"
PRIVATE_NAMES = {
    "engine:Connection.get_transaction": ("_transaction",),
    "engine:Connection.get_nested_transaction": ("_nested_transaction",),
    "engine:Connection._execute_context": ("_handle_dbapi_exception", "_trans_context_manager"),
    "engine:RootTransaction._connection_begin_impl": ("_begin_impl",),
    "engine:RootTransaction._connection_commit_impl": ("_commit_impl",),
    "engine:RootTransaction._connection_rollback_impl": ("_rollback_impl",),
    "orm:Session.__init__": ("_transaction", "_nested_transaction", "_close_state", "_flushing"),
    "orm:SessionTransaction.__init__": ("_connections", "_state"),
    "orm:SessionTransaction._take_snapshot": ("_new",),
}
"""The names, under a function of SQLAlchemy that uses them."""


@cache
def warn_of_missing_names() -> None:
    """Log at most one warning in a process. A filter could turn one of `warnings` into an error of the step."""
    import sqlalchemy.orm

    has_close_state = hasattr(sqlalchemy.orm.Session, "reset")  # Both came with SQLAlchemy 2.0.22.
    try:
        for place, names in PRIVATE_NAMES.items():
            needed = [name for name in names if has_close_state or name != "_close_state"]
            require_use(resolve_name(f"sqlalchemy.{place}"), *needed)
    except (ImportError, AttributeError) as error:
        logger.warning(
            "transaction steps rely on private names that SQLAlchemy %s has changed (%s), so commits and rollbacks in "
            "them may not work. Upgrade Holdfast, or install a tested release: pip install 'sqlalchemy==%s.*'",
            sqlalchemy.__version__,
            error,
            NEWEST_TESTED,
        )
