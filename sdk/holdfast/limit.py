"""Concurrency and rate limits."""

from __future__ import annotations

import math
import re
import sys
from itertools import count
from typing import NamedTuple

from holdfast._running import running_invocation_id

_RATE = re.compile(r"\d+\s*(?:/|per)\s*\d*\s*[a-zA-Z]+")
_TICKS = count()
"""Orders the creations of limits and their uses."""


class Origin(NamedTuple):
    """The invocation, and the place in its code, that have created an unnamed limit of this size."""

    invocation_id: str
    file: str
    function: str
    line: int
    instruction: int
    at_once: int | None


class Limit:
    """A concurrency or rate limit.

    With a name it is cluster-wide, and shared by all that name it::

        openai = Limit(20, "openai", rate="300/m")

        @agent.handler(limit=openai)
        async def research(ctx: Context, topic: str) -> str: ...

    On a handler, the name may include values from the call: ``Limit(2, "tenant:{input.tenant}")`` gives each tenant its
    own limit. ``{key}`` and ``{headers.x-tenant}`` work too. An unnamed limit on a handler applies to that handler
    alone.

    It also works for steps::

        await ctx.step(limit=openai)(ask, question)

    An unnamed limit on a step is per process, and needs no round trip to a node. It counts the steps that get the same
    object. Written inline, as in ``ctx.step(limit=Limit(2))``, it counts the steps that one invocation starts there.

    A call first acquires the limits whose names have the most colons and slashes, and an unnamed limit last. If a call
    lacks a template's value, a client or ``ctx.call_by_name`` gets 400, and ``ctx.call`` fails the caller's attempt.
    Such calls that were accepted before the template was deployed share one limit.

    If several places give numbers for one name, an operator's rule decides. Next comes a service or handler that
    declares the name in its latest deployment, where an exact name beats a template. Then comes the step that last
    declared the name in a current deployment, whose numbers are remembered for at least 31 days. Last comes a template
    without a prefix, such as ``{key}``, in any service; it also matches the names of steps' limits.

    To limit steps per host or per customer, put the value into a name, as in ``Limit(1, f"host:{host}")``, or create
    the limits outside the handler. Inside a handler, ``{host: Limit(1) for host in hosts}`` creates all limits at one
    place. Those that only one step uses then count as a single limit, and Holdfast logs a warning.
    """

    __slots__ = ("__weakref__", "_created_tick", "_origin", "_steps", "_used_tick", "at_once", "burst", "name", "rate")

    def __init__(self, at_once: int | None = None, name: str = "", *, rate: str = "", burst: int = 0) -> None:
        """``at_once`` is the maximum concurrency. ``rate`` is how many may start per period, as in ``"300/m"`` or
        ``"5/10s"``, and ``burst`` how many of them may start together. Without ``at_once`` and ``rate``, operators set
        the number (``holdfast limits set``).
        """
        if isinstance(at_once, float) and math.isfinite(at_once):  # such as os.cpu_count() / 2
            at_once = math.ceil(at_once)
        if not isinstance(at_once, int | float | None):  # pyright: ignore[reportUnnecessaryIsInstance]
            advice = f"; for a name alone write Limit(name={at_once!r})" if isinstance(at_once, str) else ""
            raise TypeError(f"at_once must be an integer, got {at_once!r}{advice}")
        if at_once is not None and at_once < 1:
            raise ValueError(f"at_once must be at least 1, not {at_once!r}")
        if rate and not _RATE.fullmatch(str(rate).strip()):
            raise ValueError(f"{rate!r} is not a rate, as in '10/s', '300/m' or '5/10s'")
        if burst < 0 or (burst and not rate):
            raise ValueError(f"burst needs a rate and must not be negative, got burst={burst!r}")
        if isinstance(name, str) and name:  # pyright: ignore[reportUnnecessaryIsInstance]
            if name.isspace():
                raise ValueError(f"the name of a limit must not be blank, got {name!r}")
            name = name.strip()
        self.at_once = at_once
        self.name = name
        self.rate = rate
        self.burst = burst
        self._steps = 0
        self._created_tick = self._used_tick = next(_TICKS)
        self._origin: Origin | None = None
        if not name and (invocation_id := running_invocation_id()) is not None:
            frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
            code = frame.f_code
            self._origin = Origin(
                invocation_id, code.co_filename, code.co_qualname, frame.f_lineno, frame.f_lasti, at_once
            )

    def __repr__(self) -> str:
        shown = [] if self.at_once is None else [repr(self.at_once)]
        shown += [f"{name}={value!r}" for name in ("name", "rate", "burst") if (value := getattr(self, name))]
        return f"Limit({', '.join(shown)})"


def count_step(limit: Limit) -> None:
    limit._steps += 1  # pyright: ignore[reportPrivateUsage]
    limit._used_tick = next(_TICKS)  # pyright: ignore[reportPrivateUsage]


def unused_span(limit: Limit) -> range:
    """Return the ticks from the creation of a limit until a step got it. Those of inline limits never overlap."""
    return range(limit._created_tick, limit._used_tick)  # pyright: ignore[reportPrivateUsage]


def inline_origin(limit: Limit) -> Origin | None:
    """Return the invocation and the place in the code that have created an unnamed limit for a single step.

    Such a limit would limit nothing, so all of one origin count as one. A limit that several steps have is left alone:
    ``{host: Limit(2) for host in hosts}`` creates equal limits that guard different things.
    """
    return limit._origin if limit._steps == 1 else None  # pyright: ignore[reportPrivateUsage]


def limit_metadata(limit: Limit) -> dict[str, str | int]:
    """Return the limit as an entry of the metadata ``holdfast.limits``."""
    return {name: value for name in ("name", "at_once", "rate", "burst") if (value := getattr(limit, name))}
