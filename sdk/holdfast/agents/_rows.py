"""Takes apart and rebuilds the rows of SQLAlchemy and SQLModel, which are usable only with their instance state.

A rebuilt row belongs to no session. Adding it to one inserts it if the original had never been stored, and otherwise
saves the changes that the original had not saved yet. SQLAlchemy is not imported here: a row's class has imported it.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import sys
from operator import is_
from typing import Any

from pydantic import BaseModel

from holdfast import InvalidValue

_IS_STORED = "<stored>"
"""The key in a row's content for its primary key, if its table has it. Journals contain it."""
_LOADED = "<loaded>"
"""The key for the columns without unsaved changes, once a row has expired: loading those again is no change to save."""


def is_row_class(kind: Any) -> bool:
    return "_sa_class_manager" in vars(kind)


def state_of_row(row: Any) -> dict[str, Any]:
    """Return the arguments of `fill_row`. Raises InvalidValue if only a query could tell the row's values."""
    if expired := _expired_columns(row):
        raise InvalidValue(
            f"a row of {type(row).__qualname__} can't be recorded, because its field {expired[0]} has expired: call "
            "session.refresh(row) after the commit, or create the session with expire_on_commit=False"
        )
    return _loaded_state(row)


def _expired_columns(row: Any) -> list[str]:
    state = _orm().attributes.instance_state(row)
    return sorted(state.expired_attributes.intersection(state.mapper.columns.keys()) - vars(row).keys())


def _loaded_state(row: Any) -> dict[str, Any]:
    orm = _orm()
    state, values = orm.attributes.instance_state(row), vars(row)

    def plain(name: str, value: Any) -> Any:
        relationship = state.mapper.relationships.get(name)
        if relationship is None or not relationship.uselist:
            return value
        return list(value.values() if hasattr(value, "values") else value)

    names = [*state.manager, *getattr(type(row), "model_fields", ())]
    return {
        "fields": {name: plain(name, value) for name, value in values.items() if name in names},
        "is_stored": state.key is not None,
        "changed": {
            name: [] if isinstance(before, orm.base.LoaderCallableStatus) else [plain(name, before)]
            for name, before in state.committed_state.items()
        },
        "given": sorted(getattr(row, "model_fields_set", ())),
    }


def new_row(kind: Any) -> Any:
    """Return an empty row, without calling its constructor. Raises InvalidValue for any other class."""
    if not is_row_class(kind):
        raise InvalidValue(f"a recorded row has the class {kind.__qualname__}, which is no longer a table")
    _orm().class_mapper(kind)  # This configures the relationships.
    row = kind._sa_class_manager.new_instance()
    if issubclass(kind, BaseModel):
        private = {name: each.get_default() for name, each in kind.__private_attributes__.items()}
        object.__setattr__(row, "__pydantic_extra__", None)
        object.__setattr__(row, "__pydantic_private__", private or None)
    return row


def fill_row(row: Any, fields: dict[str, Any], is_stored: bool, changed: dict[str, Any], given: list[str]) -> None:
    """Set a row's loaded columns and relationships, without running validators.

    ``changed`` has a list for each unsaved field, with its stored value if that is known. ``given`` are the fields
    that Pydantic counts as set.
    """
    orm = _orm()
    state = orm.attributes.instance_state(row)
    for name, value in fields.items():
        if name in state.mapper.relationships:
            orm.attributes.set_committed_value(row, name, value)
        else:
            vars(row)[name] = value
    if is_stored:
        orm.make_transient_to_detached(row)
    for name, before in changed.items():
        if name in fields and name in state.manager:
            orm.attributes.flag_modified(row, name)
            if before:
                state.committed_state[name] = before[0]
    if isinstance(row, BaseModel):
        object.__setattr__(row, "__pydantic_fields_set__", set(given))


def is_free(row: Any) -> bool:
    """Return whether a row can be copied, because no session holds it."""
    return _orm().attributes.instance_state(row).session is None


def copy_row(row: Any) -> Any:
    """Return a shallow copy with an instance state of its own."""
    twin = new_row(row.__class__)
    vars(twin).update(vars(row) | vars(twin))
    fill_row(twin, **_loaded_state(row))
    state, original = map(_orm().attributes.instance_state, (twin, row))
    state.key = original.key  # The columns of the primary key may have expired.
    state.info.update({"holdfast_origin": _origin(row), _LOADED: original.info.get(_LOADED)})
    return twin


def content_of_row(row: Any) -> dict[str, Any]:
    """Return a row's attributes. A collection is a tuple, which stays the same object until its members change."""
    state = _orm().attributes.instance_state(row)
    content = {name: value for name, value in vars(row).items() if name != "_sa_instance_state"}
    for name, relationship in state.mapper.relationships.items():
        if relationship.uselist and name in content:
            members = tuple(content[name].values() if hasattr(content[name], "values") else content[name])
            known = state.info.get(key := f"holdfast {name}", ())
            is_known = len(known) == len(members) and all(map(is_, known, members))
            content[name] = state.info[key] = known if is_known else members
    if state.key is not None:
        content[_IS_STORED] = state.identity
    if state.info.get(_LOADED) or _expired_columns(row):
        state.info[_LOADED] = True
        loaded = (content.keys() & state.mapper.columns.keys()) - state.committed_state.keys()
        content[_LOADED] = sys.intern(" ".join(sorted(loaded)))  # Contents are compared by identity.
    return content


def remove_from_row(row: Any, name: str) -> None:
    """Delete a member of a row's content. A column expires, as it does in a commit, so a session loads it again."""
    state = _orm().attributes.instance_state(row)
    vars(row).pop(name, None)
    state.committed_state.pop(name, None)
    state.info.pop(name, None)
    if state.key is not None and name in state.mapper.columns:
        state.expired_attributes.add(name)


def store_in_row(row: Any, name: str, value: Any) -> None:
    """Set a member of a row's content without validators or events. A session will save it if it differs."""
    orm = _orm()
    state, old = orm.attributes.instance_state(row), content_of_row(row).get(name, orm.base.NO_VALUE)
    if name == _IS_STORED:
        if state.key is None:
            orm.make_transient_to_detached(row)
        state.key = state.mapper.identity_key_from_primary_key(value, state.identity_token)
    elif name == _LOADED:
        state.info[_LOADED] = True
        for column in value.split():
            state.committed_state.pop(column, None)
    elif (relationship := state.mapper.relationships.get(name)) is None:
        vars(row)[name] = value
        state.expired_attributes.discard(name)
        if name in state.manager and old != value:
            orm.attributes.flag_modified(row, name)
    elif old is not value:
        members, olds = [each if type(each) is tuple else (each,) for each in (value, old)]
        is_same = len(members) == len(olds) and all(map(_is_same_row, members, olds))
        is_unsaved, stored = name in state.committed_state or not is_same, state.committed_state.get(name, old)
        orm.attributes.set_committed_value(row, name, value)
        state.info[f"holdfast {name}"] = members
        if is_unsaved:  # A session would take an original that its copy has replaced for a removed row.
            copies = dict(zip(map(_origin, olds if is_same else members), members, strict=True))
            orm.attributes.flag_modified(row, name)
            if relationship.uselist and not isinstance(stored, orm.base.LoaderCallableStatus):
                state.committed_state[name] = [copies.get(_origin(each), each) for each in stored]


def _is_same_row(one: Any, other: Any) -> bool:
    """While a record is written or read, an alias, whose origin is a number, stands in the place of a row."""
    origins = _origin(one), _origin(other)
    return origins[0] == origins[1] or int in map(type, origins)


def _origin(value: Any) -> object:
    """Return what only a row and its copies have in common."""
    if not is_row_class(value.__class__):
        return getattr(value, "target", value)
    return _orm().attributes.instance_state(value).info.setdefault("holdfast_origin", object())


def _orm() -> Any:
    return sys.modules["sqlalchemy.orm"]
