"""Resolves host names for everything that dials. A look-up has its own time limit, and counts towards no other.

The system's resolver waits five seconds for a dead name server, and again for each search domain. It can't be
interrupted, so each look-up gets a daemon thread. In an event loop's pool, a few would hold up unrelated work, and the
process would wait for them at its exit. Callers on one loop share the look-up of a name that is under way.
"""

from __future__ import annotations

import _socket
import asyncio
import copy
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_address
from typing import Any

from holdfast_proto.system.native_threads import has_green_threads, start_thread

RESOLVE_SECONDS_MAX = 90.0
"""Enough for two dead name servers and six search domains. The system normally gives up much sooner."""
FRESH_ANSWER_SECONDS_MAX = 0.5
"""How long a caller that redials waits for a look-up, if the name has had an answer before."""
REMEMBERED_NAMES_MAX = 1_024


@dataclass(frozen=True)
class _LookUp:
    outcome: asyncio.Future[list[tuple[str, int]] | Exception]
    started_at: float

    def seconds_left(self, seconds_max: float) -> float:
        return self.started_at + seconds_max - self.outcome.get_loop().time()


_Ask = Callable[[str, int], list[Any]]
_under_way: dict[tuple[asyncio.AbstractEventLoop, str, int, _Ask], _LookUp] = {}


async def resolve(host: str, port: int, *, redials: bool = False, as_loop: bool = False) -> list[tuple[str, int]]:
    """Return the host's IP addresses in the system's order. Raises OSError, and UnicodeError for an invalid name.

    Each comes with its port, which a program's replacement of `socket.getaddrinfo` may have changed. With
    ``as_loop``, such a replacement is treated as the running loop treats it: asyncio passes it only positional
    arguments, and uvloop bypasses it. An app may have written it just for the requests of its steps.

    A caller that ``redials`` until it succeeds gets the previous answer while the resolver is slow. A worker must be
    back within seconds, or its steps run again. The look-up continues, so a later call gets a changed address.
    """
    if _is_address(host):
        return [(host, port)]
    ask: _Ask = _ask_by_keyword
    if as_loop:
        ask = _ask_by_position if isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop) else _ask_directly
    look_up = _look_up(host, port, ask)
    if redials:
        await asyncio.wait([look_up.outcome], timeout=look_up.seconds_left(FRESH_ANSWER_SECONDS_MAX))
        if not look_up.outcome.done() and (previous := list(_last_answer(host, port, ask))):
            return previous
    await asyncio.wait([look_up.outcome], timeout=look_up.seconds_left(RESOLVE_SECONDS_MAX))
    if not look_up.outcome.done():
        raise socket.gaierror(socket.EAI_AGAIN, f"no name server answered within {RESOLVE_SECONDS_MAX:g} s")
    if isinstance(outcome := look_up.outcome.result(), Exception):
        raise copy.copy(outcome)  # A shared exception would collect the tracebacks of all callers.
    return outcome


async def wait_for_names(hosts: Iterable[tuple[str, int]], work: asyncio.Future[Any]) -> None:
    """Wait while the hosts are being looked up for ``work``, so that its timeout can start afterwards."""
    for look_up in [_look_up(host, port) for host, port in hosts if not _is_address(host)]:
        seconds = look_up.seconds_left(RESOLVE_SECONDS_MAX)
        await asyncio.wait([look_up.outcome, work], timeout=seconds, return_when=asyncio.FIRST_COMPLETED)


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def _ask_by_keyword(host: str, port: int) -> list[Any]:
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


def _ask_by_position(host: str, port: int) -> list[Any]:
    return socket.getaddrinfo(host, port, socket.AF_UNSPEC, socket.SOCK_STREAM, 0, 0)


def _ask_directly(host: str, port: int) -> list[Any]:
    return _socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


@lru_cache(maxsize=REMEMBERED_NAMES_MAX)
def _last_answer(host: str, port: int, ask: _Ask) -> list[tuple[str, int]]:
    """Return the list in which the host's addresses are remembered."""
    return []


def _look_up(host: str, port: int, ask: _Ask = _ask_by_keyword) -> _LookUp:
    """Return the look-up that is under way, or start one."""
    loop = asyncio.get_running_loop()
    key = (loop, host, port, ask)
    if (shared := _under_way.get(key)) is not None and shared.seconds_left(RESOLVE_SECONDS_MAX) > 0:
        return shared
    look_up = _under_way[key] = _LookUp(loop.create_future(), loop.time())

    def finish(outcome: list[tuple[str, int]] | Exception) -> None:
        if _under_way.get(key) is look_up:  # One that took too long may have a successor.
            del _under_way[key]
        with suppress(RuntimeError):  # The loop was closed in the meantime.
            loop.call_soon_threadsafe(look_up.outcome.set_result, outcome)

    try:
        start_thread(lambda: finish(_ask_system(host, port, ask)), "holdfast resolver")
    except RuntimeError as error:  # The interpreter is exiting, or has too many threads.
        finish(OSError(f"{host} can't be looked up: {error}"))
    return look_up


def _ask_system(host: str, port: int, ask: _Ask) -> list[tuple[str, int]] | Exception:
    try:
        places = [row[4] for row in (_ask_directly if has_green_threads() else ask)(host, port)]
    except Exception as error:  # noqa: BLE001 - `resolve` raises it
        if getattr(error, "errno", None) != socket.EAI_AGAIN:  # The name is gone.
            _last_answer(host, port, ask).clear()
        return error
    # The fourth item is the interface of a link-local IPv6 address.
    addresses = list(dict.fromkeys((f"{ip}%{rest[1]}" if any(rest[1:]) else ip, at) for ip, at, *rest in places))
    _last_answer(host, port, ask)[:] = addresses
    return addresses
