"""Scans the source of handlers for non-determinism: clocks, randomness, IO and iteration over sets.

The scan runs before serving, so it costs nothing per call. It can be wrong, so it only warns, with file and line. Names
are resolved as the handler would resolve them, and calls to the user's own functions are followed. Functions passed to
``ctx.run`` are not scanned.
"""

from __future__ import annotations

import ast
import builtins
import datetime
import inspect
import os
import random
import re
import secrets
import textwrap
import time
import uuid
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any
from weakref import WeakSet

from holdfast._handler.diagnostics.location import is_user_code
from holdfast._values.syntax import parse
from holdfast.errors import ReplayWarning

_CLOCK = "returns a different time in each replay; use ctx.now()"
_RANDOMNESS = "returns a different value in each replay; use ctx.random or ctx.uuid()"
_IO = "runs again in each replay; call it through ctx.run, as in `await ctx.run(function, argument)`"
_SLEEP = "waits again in each replay, and blocks its thread; use ctx.sleep"
_PROCESS = "returns a different value in each process, and so in a replay after a restart"
_ORDER = "has a different order in each process, and so in a replay after a restart; use sorted(...)"
_RANDOM_SEEDED = ("seed", "getstate", "setstate")
_KNOWN: dict[object, str] = {
    **dict.fromkeys((time.time, time.time_ns, time.monotonic, time.monotonic_ns), _CLOCK),
    **dict.fromkeys((time.perf_counter, time.perf_counter_ns, time.process_time), _CLOCK),
    **dict.fromkeys((datetime.datetime.now, datetime.datetime.today, datetime.date.today), _CLOCK),
    datetime.datetime.utcnow: _CLOCK,  # pyright: ignore[reportDeprecated]
    **{
        getattr(random, name): _RANDOMNESS
        for name in random.__all__
        if name not in _RANDOM_SEEDED and name[0].islower()
    },
    **{getattr(secrets, name): _RANDOMNESS for name in secrets.__all__ if name != "compare_digest"},
    **dict.fromkeys((uuid.uuid1, uuid.uuid4, os.urandom), _RANDOMNESS),
    **dict.fromkeys((builtins.open, builtins.input), _IO),
    **dict.fromkeys((Path.open, Path.read_text, Path.read_bytes, Path.write_text, Path.write_bytes), _IO),
    **dict.fromkeys((builtins.hash, builtins.id, os.getpid), _PROCESS),
    time.sleep: _SLEEP,
}
_IO_MODULES = {"socket", "subprocess", "urllib.request"}
_IO_LIBRARIES = {"aiohttp", "asyncpg", "boto3", "httpx", "psycopg", "requests", "urllib3"}
"""Libraries whose functions do IO. Calls of their classes are not reported."""
_CALL_DEPTH_MAX = 5

_HINT = re.compile(r"(frozen)?set(?!\[int\])\b", re.IGNORECASE)

_checked: WeakSet[Callable[..., Any]] = WeakSet()


def warn_about_nondeterminism(functions: Iterable[Callable[..., Any]]) -> None:
    """Emit a ReplayWarning for each suspicious call in ``functions``. Each function is scanned only once."""
    for function in functions:
        if isinstance(function, FunctionType) and function not in _checked:
            _checked.add(function)
            _warn(function, function.__qualname__, 0)


def _warn(function: FunctionType, handler: str, depth: int) -> None:
    function = inspect.unwrap(function)  # The source of a decorated function is that of the wrapped one.
    for line, name, called in _calls(function):
        if (problem := _problem(called)) is not None:
            warnings.warn_explicit(
                f"{name} in handler {handler} {problem}",
                ReplayWarning,
                function.__code__.co_filename,
                line,
                module=function.__module__,
                registry=function.__globals__.setdefault("__warningregistry__", {}),
            )
        elif isinstance(called, FunctionType) and called not in _checked and is_user_code(called.__code__.co_filename):
            _checked.add(called)
            if depth < _CALL_DEPTH_MAX:
                _warn(called, handler, depth + 1)


def _problem(called: object) -> str | None:
    if called is _ORDER:
        return str(called)
    try:
        if called in _KNOWN:
            return _KNOWN[called]
    except TypeError:  # unhashable
        return None
    if not isinstance(called, FunctionType):
        return None
    return _IO if called.__module__ in _IO_MODULES or called.__module__.partition(".")[0] in _IO_LIBRARIES else None


def _calls(function: FunctionType) -> Iterator[tuple[int, str, object]]:
    """Yield the line, source text and callee of each statically resolvable call in the function's own body.

    A loop over a set that awaits or uses the context is yielded as a call of `_ORDER`.
    """
    try:
        lines, first = inspect.getsourcelines(function)
        tree = parse(textwrap.dedent("".join(lines)))
    except (OSError, SyntaxError, TypeError):
        return  # There is no source, or not of a whole statement, as for a lambda.
    definition = tree.body[0]
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
        return
    names = _names(function)
    sets = _Sets(definition, names)
    pending: list[ast.AST] = [*definition.body]
    while pending:
        node = pending.pop(0)
        if isinstance(node, ast.Lambda | ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            continue  # A nested function may run as a step.
        if (found := sets.iterated_set(node)) is not None:
            yield first + found.lineno - 1, ast.unparse(found), _ORDER
        if isinstance(node, ast.Call) and (called := _resolve(node.func, names)) is not None:
            yield first + node.lineno - 1, f"{ast.unparse(node.func)}()", called
        pending.extend(ast.iter_child_nodes(node))


def _names(function: FunctionType) -> dict[str, object]:
    """Return the values of the function's free names."""
    code = function.__code__
    known: dict[str, object] = {**vars(builtins), **function.__globals__}
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        try:
            known[name] = cell.cell_contents
        except ValueError:  # The cell is not assigned yet.
            known.pop(name, None)
    for name in (*code.co_varnames, *code.co_cellvars):
        known.pop(name, None)
    return known


def _resolve(node: ast.expr, names: dict[str, object]) -> object | None:
    """Resolve an expression statically, or return None.

    Attributes are read only from modules and classes, because reading those of other objects may run code. A Path
    resolves to its class.
    """
    match node:
        case ast.Name(id=name):
            found = names.get(name)
            return type(found) if isinstance(found, Path) else found
        case ast.Attribute(value=value, attr=name):
            owner = _resolve(value, names)
            return getattr(owner, name, None) if isinstance(owner, ModuleType | type) else None
        case ast.Call(func=value) | ast.BinOp(left=value, op=ast.Div()):  # Path("a") / "b"
            made = _resolve(value, names)
            return made if isinstance(made, type) and issubclass(made, Path) else None
        case _:
            return None


class _Sets:
    """Finds the expressions that are certainly sets, except sets of numbers, whose order is stable."""

    def __init__(self, function: ast.FunctionDef | ast.AsyncFunctionDef, names: dict[str, object]) -> None:
        self._names = names
        parameters = [*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs]
        self._context = parameters[0].arg if parameters else ""
        hints = {each.arg: ast.unparse(each.annotation) for each in parameters if each.annotation is not None}
        self._known = {name for name, hint in hints.items() if _HINT.match(hint)}
        for node in ast.walk(function):
            match node:
                case ast.Assign(targets=[ast.Name(id=name)], value=value) if self._is_set(value):
                    self._known.add(name)
                case ast.Assign(targets=[ast.Name(id=name)]):
                    self._known.discard(name)
                case _:
                    pass

    def iterated_set(self, node: ast.AST) -> ast.expr | None:
        """Return the set that ``node`` iterates over, if the order of the iteration affects the journal."""
        parts: Sequence[ast.AST]
        match node:
            case ast.For(iter=members, body=parts):
                pass
            case ast.ListComp(elt=each, generators=[loop]) | ast.GeneratorExp(elt=each, generators=[loop]):
                members, parts = loop.iter, [each]
            case _:
                return None
        return members if self._is_set(members) and any(map(self._depends_on_order, parts)) else None

    def _depends_on_order(self, part: ast.AST) -> bool:
        return any(
            isinstance(node, ast.Await) or (isinstance(node, ast.Name) and node.id == self._context)
            for node in ast.walk(part)
        )

    def _is_set(self, node: ast.expr) -> bool:
        match node:
            case ast.Set(elts=members):
                return any(not isinstance(each, ast.Constant) or isinstance(each.value, str) for each in members)
            case ast.SetComp():
                return True
            case ast.Call(func=ast.Name(id=name), args=[_]):
                return self._names.get(name) is set or self._names.get(name) is frozenset
            case ast.BinOp(left=left, op=ast.BitOr() | ast.BitAnd() | ast.Sub() | ast.BitXor(), right=right):
                return self._is_set(left) or self._is_set(right)
            case ast.Name(id=name):
                return name in self._known
            case _:
                return False
