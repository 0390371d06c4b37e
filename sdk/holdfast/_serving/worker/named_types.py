"""Finds the record types that handlers name in their code, such as those of state and signals.

No manifest has their schemas, so the worker declares them, and nodes can tell when another version has more fields.
"""

from __future__ import annotations

import json
import logging
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, cast, get_args, is_typeddict

from holdfast._serving.worker.version import is_in_app
from holdfast.serde import schema_text, serde_for
from holdfast_proto.schemas import hashed_default, records_of
from holdfast_proto.workers import TYPES_CHARACTERS_MAX

logger = logging.getLogger("holdfast._worker.named_types")  # The name is released.

_RECORD_ATTRIBUTES = ("__dataclass_fields__", "__struct_fields__", "__pydantic_fields__", "__attrs_attrs__")


def named_types(functions: Iterable[Callable[..., object]]) -> str:
    """Return ``RegisterRequest.types`` for an app with these handler functions."""
    types: dict[str, dict[str, str]] = {}
    for kind in _record_classes(list(functions)):
        try:
            with warnings.catch_warnings():  # Nobody has asked for this schema, and the class may be Holdfast's own.
                warnings.filterwarnings("ignore", module=r"pydantic\.json_schema")
                schema = schema_text(serde_for(kind))
        except Exception:  # Each library has its own errors for a class that is not data, such as one with a client.
            logger.debug("%s has no JSON schema, so it can't be the type of a stored value", kind, exc_info=True)
            continue
        for title, fields in records_of(schema).types.items():
            types.setdefault(title, {}).update((name, _concealed(default)) for name, default in fields.items())
    text = json.dumps(types, sort_keys=True, separators=(",", ":")) if types else ""
    if len(text) > TYPES_CHARACTERS_MAX:
        logger.warning("the app has too many types to declare; only handlers' inputs and results keep added fields")
        return ""
    return text


def _concealed(default: str) -> str:
    """Hash a default that contains text, since the class may hold the app's settings."""
    return hashed_default(json.loads(default)) if '"' in default else default


def _record_classes(functions: list[Any]) -> Iterator[type]:
    """Yield the app's record classes that the functions name, directly or through its other functions and classes."""
    packages = {str(getattr(each, "__module__", "")).partition(".")[0] for each in functions}
    pending, seen = functions, dict[int, object]()  # The values are kept, so that no id is used again.
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        kind = cast("Any", type(value))  # `isinstance` would evaluate a lazy proxy, such as Django's settings.
        if kind is MethodType or kind is staticmethod or kind is classmethod:
            pending.append(value.__func__)
        elif kind is FunctionType:
            pending.append(getattr(value, "__wrapped__", None))
            if _is_own(value.__module__, packages):
                pending.extend(_named_by(value))
        elif type in kind.__mro__ and _is_own(value.__module__, packages):
            pending.extend(value.__dict__.values())
            if _is_record(value):
                yield value
        elif kind.__module__ in ("types", "typing"):  # An alias, such as `Lines = list[Line]`.
            pending.extend(get_args(value))


def _named_by(function: FunctionType) -> Iterator[Any]:
    names = set(_names_in(function.__code__))
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            yield cell.cell_contents
    namespaces, seen = [function.__globals__], set[int]()
    while namespaces:
        namespace = namespaces.pop()
        for value in [namespace[name] for name in names if name in namespace]:
            if type(value) is not ModuleType:
                yield value
            elif id(value) not in seen:
                seen.add(id(value))
                namespaces.append(vars(value))


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _is_own(module: str | None, packages: set[str]) -> bool:
    """A class that `make_dataclass` has created may name the module ``types``."""
    top, file = (module or "").partition(".")[0], getattr(sys.modules.get(module or ""), "__file__", None)
    return top in packages or top == "types" or (file is not None and is_in_app(top, Path(file), packages))


def _is_record(kind: type) -> bool:
    return is_typeddict(kind) or any(hasattr(kind, name) for name in _RECORD_ATTRIBUTES)
