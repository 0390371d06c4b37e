"""Gives the files that root creates in another user's directory to that user.

Operators run commands as root, while the nodes run as a user of their own, who could not open root's files. systemd
does not repair that: it looks no further if the directory itself has the right owner.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

logger = logging.getLogger(__name__)


def inherit_owner(path: Path) -> None:
    """As root, give ``path`` and everything in it to the owner of its directory. No link is followed."""
    if os.geteuid() != 0 or (owner := path.parent.stat()).st_uid in (0, path.lstat().st_uid):
        return
    try:
        # From the bottom up, so that the new owner can't change a directory while it is walked.
        for _, folders, files, descriptor in os.fwalk(path, topdown=False) if path.is_dir() else ():
            for name in (*folders, *files):
                os.chown(name, owner.st_uid, owner.st_gid, dir_fd=descriptor, follow_symlinks=False)
        os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
    except OSError as error:  # Root may lack this right, as in a container. The files are complete all the same.
        logger.warning("%s can't be given to user %d, who owns its directory: %s", path, owner.st_uid, error.strerror)
