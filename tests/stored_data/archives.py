"""Packs the files of a recording into a small archive, and unpacks them."""

from __future__ import annotations

import getpass
import re
import socket
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import zstandard

from benchmarks.harness.processes import ROOT

ARCHIVE_BYTES_MAX = 200_000
"""Every clone of the repository carries every archive for ever."""
ZSTANDARD_FRAME = re.compile(re.escape(zstandard.FRAME_HEADER))


def pack(directory: Path, names: list[str], archive: Path) -> None:
    """Archive these files and folders of ``directory``, unless they tell something about this machine."""
    paths = sorted(path for name in names for path in (directory / name, *(directory / name).rglob("*")))
    for path in filter(Path.is_file, paths):
        _check_anonymous(path)
    with tarfile.open(archive, "w:xz", preset=9) as files:
        for path in paths:
            files.add(path, str(path.relative_to(directory)), recursive=False, filter=_without_owner)
    assert archive.stat().st_size <= ARCHIVE_BYTES_MAX, f"{archive} has {archive.stat().st_size} bytes"


def unpack(archive: Path, directory: Path) -> None:
    with tarfile.open(archive) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it from 3.11.4 on
        files.extractall(directory)


def _without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = member.mtime = 0
    member.uname = member.gname = ""
    return member


def _check_anonymous(path: Path) -> None:
    """Look for a host as in a worker's name, and for a user as in the audit log: either may be a common word."""
    host, user = socket.gethostname(), getpass.getuser()
    words = (str(ROOT), f"{Path.home()}/", "site-packages", f"{user}@", f"@{host}")
    pattern = re.compile("|".join([*map(re.escape, words), rf"{re.escape(host)}:\d+:"]).encode())
    for content in _plain_contents(path.read_bytes()):
        if found := pattern.search(content):
            raise ValueError(f"{path} names this machine: {content[max(0, found.start() - 80) : found.end() + 80]!r}")


def _plain_contents(content: bytes) -> Iterator[bytes]:
    """Yield the content, and whatever is compressed inside it: tables and backups compress their chunks."""
    yield content
    for frame in ZSTANDARD_FRAME.finditer(content):
        with suppress(zstandard.ZstdError):  # A free page of a table may hold the beginning of a frame.
            yield from _plain_contents(
                zstandard.ZstdDecompressor().decompressobj().decompress(content[frame.start() :])
            )
