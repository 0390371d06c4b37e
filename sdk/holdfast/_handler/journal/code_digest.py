"""A digest of a handler's code, by which an attempt knows that an earlier one has run other code.

It covers the bytecode of the handler and its updates, and of the app's functions and classes that those name. It reads
no file, since a release may replace the files under a running process. It leaves out all data, which may differ between
the processes of one release. So it can miss a change, such as one to the class of a global object.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Iterable, Iterator, Sequence
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, cast
from weakref import WeakKeyDictionary
from zlib import crc32

from holdfast._handler.diagnostics.location import is_user_code
from holdfast.handler import HandlerDefinition

_INTERPRETER = sys.version_info.minor << 2 | min(sys.flags.optimize, 2)
"""The high half of a digest. Other interpreters compile the same source to other bytecode."""
_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_digests: WeakKeyDictionary[HandlerDefinition, int] = WeakKeyDictionary()


def code_digest(definition: HandlerDefinition) -> int:
    """Return 0 if the code names a lazy import that is pending here, since another process may have resolved it."""
    if (digest := _digests.get(definition)) is None:
        roots = [each.function for each in (definition, *definition.updates.values())]
        reached = list(_reached(roots))
        texts = sorted({_text(code) for code in reached if code is not None})
        digest = _digests[definition] = 0 if None in reached else _INTERPRETER << 32 | crc32(repr(texts).encode())
    return digest


def has_changed(definition: HandlerDefinition, earlier_digest: int) -> bool:
    """Return whether the digest is known to be that of other code. 0 stands for none."""
    return earlier_digest >> 32 == _INTERPRETER and code_digest(definition) not in (0, earlier_digest)


def _reached(roots: Sequence[object]) -> Iterator[CodeType | None]:
    """Yield the code of the app's functions that the roots lead to, and None for a lazy import. None of it runs."""
    packages = {_package(root) for root in roots} - {"holdfast"}  # The app may be installed like a library.
    pending, seen = list(roots), set[int]()
    while pending:
        if id(found := pending.pop()) in seen:
            continue
        seen.add(id(found))
        if type(found) is FunctionType:
            pending.append(vars(found).get("__wrapped__"))
            file = found.__code__.co_filename  # A library may generate code at any time, which then has no file.
            if not file.startswith("<") and (_package(found) in packages or is_user_code(file)):
                yield found.__code__
                pending += _named_by(found)
        elif type(found) is _LAZY_IMPORT:
            yield None
        elif type(found) is MethodType:
            pending += (found.__func__, type(found.__self__))
        elif type(found) is staticmethod or type(found) is classmethod:
            pending.append(cast("Any", found).__func__)
        elif _is_class(found):
            assert isinstance(found, type)
            pending += found.__bases__
            pending += (each for each in tuple(vars(found).values()) if not _is_class(each))


def _named_by(function: FunctionType) -> Iterator[object]:
    """Yield what a function takes from its closure, and the definitions that it names in its own or another module."""
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # The variable has no value.
            continue
    names = set(_names(function.__code__))
    named = [function.__globals__.get(name) for name in names]
    for namespace in (function.__globals__, *(vars(each) for each in named if type(each) is ModuleType)):
        for name in names:
            # Under another name than its own, it may be the value of a variable.
            found: object = namespace.get(name)
            kind = type(found)
            if kind is _LAZY_IMPORT or ((kind is FunctionType or _is_class(found)) and _name(found) == name):
                yield found


def _is_class(value: object) -> bool:
    return issubclass(type(value), type)  # `isinstance` would evaluate a lazy object.


def _name(definition: object) -> str:
    return getattr(definition, "__name__", "")


def _package(function: object) -> str:
    return str(getattr(function, "__module__", "")).partition(".")[0]


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _text(constant: object) -> str:
    """Describe code or a constant, without its file and lines, and regardless of the seed of `hash`."""
    if isinstance(constant, CodeType):
        return repr((constant.co_code, constant.co_names, _text(constant.co_consts)))
    if isinstance(constant, tuple):
        return repr([_text(each) for each in cast("Iterable[object]", constant)])
    if isinstance(constant, frozenset):
        return repr(sorted(map(_text, cast("Iterable[object]", constant))))
    return hex(constant) if isinstance(constant, int) else repr(constant)  # `repr` refuses a very long number.
