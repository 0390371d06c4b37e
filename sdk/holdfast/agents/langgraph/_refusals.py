"""Stops a function that skips the ``interrupt`` whose request was refused, before it does what was refused.

::

    if cents > threshold() and not interrupt(cents):  # The threshold has risen since it asked.
        return "declined"
    pay(cents)                                        # It is stopped here.

LangGraph delivers an answer by running the function again, so not running it would lose its own handling of the
refusal. Instead, a request records its *route*: the calls that led to ``interrupt``. After a refusal the function is
traced, and stopped at its first call or assignment from which no path leads back to the route. Nothing else is traced.

In a loop around the ``interrupt`` such a path always exists, so the function is stopped only when the loop has ended.
A route says nothing about changed code, which therefore runs, with a warning. If it ends without having asked, the
run fails then.
"""

from __future__ import annotations

import dis
import logging
import sys
from collections import defaultdict
from collections.abc import Callable, Coroutine, Generator, Iterable, Mapping
from functools import lru_cache, wraps
from hashlib import sha256
from inspect import iscoroutine
from itertools import dropwhile, pairwise, takewhile
from traceback import walk_stack
from types import CodeType, FrameType, coroutine
from typing import Any, NamedTuple, cast

Route = list[tuple[str, str, int]]
"""For each call, outermost first: the calling function's name, a hash of its bytecode, and the offset in that."""

_FRAMEWORKS = {"asyncio", "concurrent", "holdfast", "langchain", "langchain_core", "langgraph"}
# Prefixes of the names of instructions, whose variants differ between releases of Python.
_EFFECTS = ("CALL", "PRECALL", "STORE_ATTR", "STORE_DEREF", "STORE_GLOBAL", "STORE_SUBSCR", "DELETE_SUBSCR")
_RETURNS = ("RETURN_VALUE", "RETURN_CONST")
_BLOCK_ENDS = (*_RETURNS, "JUMP_FORWARD", "JUMP_BACKWARD", "RAISE_VARARGS", "RERAISE")

_logger = logging.getLogger("holdfast.agents")


class InterruptSkipped(BaseException):
    """Stops the function. Neither it nor its middleware should catch this, so it is no `Exception`."""


def route_of(interrupt: BaseException) -> Route:
    route: Route = []
    trace = interrupt.__traceback__
    while trace is not None:
        if not _is_framework(frame := trace.tb_frame):
            route.append((frame.f_code.co_qualname, _digest(frame.f_code), trace.tb_lasti))
        trace = trace.tb_next
    return route


class RefusalGuard:
    """Traces one execution. ``routes`` returns the routes of the refusals that it has not received yet."""

    def __init__(self, routes: Callable[[], list[Route]]) -> None:
        self._routes = routes
        self._names = {name for route in routes() for name, _, _ in route}

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that is traced in whichever thread or task it runs. It raises InterruptSkipped."""

        @wraps(function)
        def guarded(*args: Any, **kwargs: Any) -> Any:
            result = self._traced(function, *args, **kwargs)
            return self._await(result) if iscoroutine(result) else result

        return guarded

    async def _await(self, call: Coroutine[Any, Any, Any]) -> Any:
        return await self._drive(call)

    @coroutine
    def _drive(self, call: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
        """Trace a coroutine only while it runs, because other tasks share its thread."""
        resume: Callable[[Any], Any] = call.send
        value: Any = None
        while True:
            try:
                awaited = self._traced(resume, value)
            except StopIteration as end:
                return end.value
            try:
                resume, value = call.send, (yield awaited)
            except BaseException as error:  # noqa: BLE001 - it is thrown into the coroutine
                resume, value = call.throw, error

    def _traced(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        previous = sys.gettrace()
        # Python 3.12 reports instructions only if some frame has asked for that before `settrace`.
        sys._getframe().f_trace_opcodes = True  # pyright: ignore[reportPrivateUsage]
        sys.settrace(self._on_call)
        try:
            return function(*args, **kwargs)
        finally:
            sys.settrace(previous)

    def _on_call(self, frame: FrameType, _event: str, _value: object) -> Any:
        if frame.f_code.co_qualname not in self._names or _is_framework(frame):
            return None
        stack = takewhile(lambda each: each.f_globals is not globals(), (each for each, _ in walk_stack(frame)))
        frames = [each for each in stack if not _is_framework(each)][::-1]
        watched = [(route, *found) for route in self._routes() if (found := _site_in(frames, route))]

        def on_instruction(frame: FrameType, event: str, _value: object) -> Any:
            for route, site, asks in watched[:] if event == "opcode" else ():
                if asks and frame.f_lasti in site.offsets:  # It may get an earlier answer, as under `map`.
                    watched.remove((route, site, asks))
                elif frame.f_lasti in site.effects_beyond and route in self._routes():
                    raise InterruptSkipped
            return on_instruction

        frame.f_trace, frame.f_trace_opcodes = on_instruction, bool(watched)
        return on_instruction


def _site_in(frames: list[FrameType], route: Route) -> tuple[_CallSite, bool] | None:
    """Return the route's call in the last of ``frames``, and whether that is the only ``interrupt`` that it can make.

    ``frames`` begin with the guarded function. The result is None unless they follow the route, and no later call
    could ask in their place."""
    calls = list(dropwhile(lambda call: call[0] != frames[0].f_code.co_qualname, route))  # Middleware may come first.
    for frame, (name, digest, offset) in zip(frames, calls, strict=False):
        if frame.f_code.co_qualname != name:
            break
        if _digest(frame.f_code) != digest:
            if frame is frames[-1]:
                _logger.warning("%s has changed since its refused request, so it can't be stopped if it skips it", name)
            break
        site = _call_site(frame.f_code, offset)
        if frame is frames[-1]:
            return site, len(frames) == len(calls) and not site.is_in_loop
        if site.is_in_loop or frame.f_lasti not in site.offsets:
            break
    return None


def _is_framework(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _FRAMEWORKS


def _digest(code: CodeType) -> str:
    return sha256(code.co_code).hexdigest()[:16]


class _CallSite(NamedTuple):
    offsets: set[int]
    """A call or an ``await`` consists of several instructions."""
    is_in_loop: bool
    effects_beyond: set[int]
    """The calls and assignments after which the function can return, but can't make this call any more."""


@lru_cache(maxsize=256)
def _call_site(code: CodeType, offset: int) -> _CallSite:
    """Analyse the control flow around a call."""
    instructions = list(dis.get_instructions(code))
    edges = [
        (one.offset, other.offset) for one, other in pairwise(instructions) if not one.opname.startswith(_BLOCK_ENDS)
    ]
    edges += [(each.offset, each.argval) for each in instructions if each.opcode in dis.hasjrel]
    handlers = cast("Any", dis.Bytecode(code)).exception_entries
    all_edges = edges + [(source, each.target) for each in handlers for source in range(each.start, each.end, 2)]
    positions = {2 * index: position for index, position in enumerate(code.co_positions())}
    offsets = {each for each, position in positions.items() if position == positions[offset]}

    before = _reachable(offsets, map(reversed, all_edges))
    returning = _reachable({each.offset for each in instructions if each.opname in _RETURNS}, map(reversed, edges))
    # Cleanup must run. The compiler copies it from `with` and `finally` into a handler, at the same source position.
    normal = _reachable({0}, edges)
    cleanup = {positions[each.offset] for each in instructions if each.offset not in normal}
    effects = {each.offset for each in instructions if each.opname.startswith(_EFFECTS)}
    return _CallSite(
        offsets=offsets,
        is_in_loop=any(each < min(offsets) for each in before & _reachable(offsets, all_edges)),
        effects_beyond={each for each in (effects & returning) - before if positions[each] not in cleanup},
    )


def _reachable(starts: set[int], edges: Iterable[Iterable[int]]) -> set[int]:
    targets: Mapping[int, list[int]] = defaultdict(list)
    for source, target in edges:
        targets[source].append(target)
    found, frontier = set(starts), starts
    while frontier := {target for source in frontier for target in targets[source]} - found:
        found |= frontier
    return found
