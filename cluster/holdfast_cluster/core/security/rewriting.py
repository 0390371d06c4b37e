"""Rewrites a file without changing who may read it.

The writer is often not the reader: an administrator runs `sudo holdfast token`, and the node reads through its group.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
import sys
from pathlib import Path
from typing import BinaryIO

logger = logging.getLogger(__name__)

_READ_ONLY = (errno.EACCES, errno.EPERM, errno.EROFS)
_ACCESS_ATTRIBUTES = ("system.posix_acl_access", "security.selinux")


def open_private(path: str, flags: int) -> int:
    """An ``opener`` for `open`, with which only the owner can read a new file."""
    return os.open(path, flags, 0o600)


def draft_of(path: Path) -> Path:
    """Return the file that `rewrite` writes first. While it exists, another call fails."""
    return Path(f"{os.path.realpath(path)}.new")


def rewrite(path: Path, content: bytes) -> None:
    """Replace a file's content, and keep its owner, group, mode and ACL. A new file is private. Raises OSError.

    A symbolic link stays, and its target is rewritten; only a link to a read-only file is replaced. The change is
    atomic, unless this user may write the file but can't create an equal one beside it.
    """
    try:
        _replace(Path(os.path.realpath(path)), content)
    except OSError as error:
        if not (path.is_symlink() and error.errno in _READ_ONLY):
            raise
        _replace(path, content)
        logger.warning("%s was a link to a file that can't be written, and is a file of its own now", path)


def _replace(target: Path, content: bytes) -> None:
    draft = Path(f"{target}.new")
    try:
        file = open(draft, "xb", opener=open_private)  # noqa: SIM115 - closed below
    except PermissionError:
        if _overwrite(target, content):
            return
        raise
    try:
        with file:
            lost = _copy_access(target, file.fileno()) if target.exists() else []
            _write(file, content)
        if lost and _overwrite(target, content):
            draft.unlink()
            return
        os.replace(draft, target)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise
    if lost:
        logger.warning(
            "this user can't keep %s of %s; check that its readers still have access", ", ".join(lost), target
        )


def _copy_access(source: Path, descriptor: int) -> list[str]:
    """Give an open file the access rights of ``source``. Return those that this user can't give it."""
    if sys.platform == "win32":
        return ["the ACL"]  # Python can't read it, so the file is overwritten in place.
    wanted, present, lost = source.stat(), os.fstat(descriptor), []
    if wanted.st_gid != present.st_gid and not _change_owner(descriptor, -1, wanted.st_gid):
        lost.append(f"the group {wanted.st_gid}")
    lost += [f"the attribute {name}" for name in _ACCESS_ATTRIBUTES if not _copy_attribute(source, descriptor, name)]
    os.fchmod(descriptor, stat.S_IMODE(wanted.st_mode))
    if wanted.st_uid != present.st_uid and not _change_owner(descriptor, wanted.st_uid, -1):
        lost.append(f"the owner {wanted.st_uid}")
    return lost


def _change_owner(descriptor: int, user: int, group: int) -> bool:
    if sys.platform == "win32":
        return False
    try:
        os.fchown(descriptor, user, group)
    except OSError:  # Not only EPERM: an id that a container does not map gives EINVAL.
        return False
    return True


def _copy_attribute(source: Path, descriptor: int, name: str) -> bool:
    if sys.platform == "linux":
        try:
            if name in os.listxattr(source):
                os.setxattr(descriptor, name, os.getxattr(source, name))
            elif name in os.listxattr(descriptor):  # The draft has inherited it from the directory.
                os.removexattr(descriptor, name)
        except OSError as error:
            return error.errno == errno.ENOTSUP
    return True


def _overwrite(path: Path, content: bytes) -> bool:
    """Write into the file itself, and return False if that is not allowed. A reader never finds the file empty."""
    try:
        with path.open("r+b") as file:
            _write(file, content)
    except OSError as error:
        if error.errno not in (*_READ_ONLY, errno.ENOENT):
            raise
        return False
    return True


def _write(file: BinaryIO, content: bytes) -> None:
    file.write(content)
    file.truncate()
    os.fsync(file.fileno())
