"""Tells when source files of the app change.

The operating system only wakes us; what changed is found by comparing times and sizes. So nothing is missed between two
watches (a folder that is new is not watched yet when its files come), and where watching is not possible (all of the
system's watches are in use, a network drive) looking now and then does it too.

Directories are watched one by one and not as a tree, because the data directory usually lies among them and changes all
the time.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import aclosing
from pathlib import Path

try:  # the extra "watch"
    import watchfiles
except ImportError:
    watchfiles = None  # type: ignore[assignment]

DIRECTORIES_MAX = 1_000
"""More than that is not an app; only the first are watched."""
LOOK_SECONDS = 2.0
"""At least so often, whether woken or not."""
LOOK_UNWOKEN_SECONDS = 0.5
"""So often when the operating system is not asked to wake us: without the package watchfiles."""
_IGNORED = frozenset({"__pycache__", "node_modules", "site-packages", "dist", "build"})

Stamps = Mapping[Path, tuple[int, int]]
"""Time of the last change in nanoseconds, and size."""


async def watch(root: Path, endings: tuple[str, ...], changed: Callable[[list[str]], None]) -> None:
    """Call ``changed`` with the names of the files, until cancelled. ``endings``: how their names end."""
    directories, seen = _look(root, endings)
    while True:
        watched = directories
        async with aclosing(_wakes(watched, endings)) as wakes:
            async for _ in wakes:
                directories, found = await asyncio.to_thread(_look, root, endings)  # a node works on this event loop
                files = {path.name for path in seen.keys() | found.keys() if seen.get(path) != found.get(path)}
                seen = found
                if files:
                    changed(sorted(files))
                if directories != watched:
                    break


async def _wakes(directories: Iterable[Path], endings: tuple[str, ...]) -> AsyncGenerator[None]:
    if watchfiles is None:
        await asyncio.sleep(LOOK_UNWOKEN_SECONDS)
        yield
        return
    try:
        async for _ in watchfiles.awatch(
            *directories,
            recursive=False,
            watch_filter=lambda change, path: _is_source(change, path, endings),
            rust_timeout=round(LOOK_SECONDS * 1000),
            yield_on_timeout=True,
        ):
            yield
    except (OSError, RuntimeError):  # a directory went this moment, or there are no watches left
        await asyncio.sleep(LOOK_SECONDS)
        yield


def _look(root: Path, endings: tuple[str, ...]) -> tuple[list[Path], Stamps]:
    directories = source_directories(root)
    return directories, _stamps(directories, endings)


def _stamps(directories: Iterable[Path], endings: tuple[str, ...]) -> Stamps:
    found: dict[Path, tuple[int, int]] = {}
    for directory in directories:
        for path in (path for ending in endings for path in directory.glob(f"*{ending}")):
            try:
                about = path.stat()
            except OSError:
                continue  # gone this moment
            found[path] = (about.st_mtime_ns, about.st_size)
    return found


def source_directories(root: Path) -> list[Path]:
    """``root`` and what lies below it, without hidden directories, virtual environments and the like."""
    found: list[Path] = []
    pending = [root]
    while pending and len(found) < DIRECTORIES_MAX:
        directory = pending.pop()
        found.append(directory)
        pending.extend(_below(directory))
    return sorted(found)


def _below(directory: Path) -> Iterable[Path]:
    try:
        children = [child for child in directory.iterdir() if child.is_dir() and not child.is_symlink()]
    except OSError:
        return []  # gone, or not ours to read
    return [child for child in children if not _is_foreign(child)]


def _is_foreign(directory: Path) -> bool:
    return directory.name.startswith(".") or directory.name in _IGNORED or (directory / "pyvenv.cfg").exists()


def _is_source(change: watchfiles.Change, path: str, endings: tuple[str, ...]) -> bool:
    """A new directory may hold files that belong to the app."""
    return path.endswith(endings) or (change is not watchfiles.Change.modified and "." not in Path(path).name)
