"""Where `make peers` installs the systems that Holdfast is compared with. None of them is part of Holdfast."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

DIRECTORY = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache")).expanduser() / "holdfast-peers"


def how_to_install(system: str, installed: Path) -> str:
    return f"{system} is left out, because it is not installed in {installed}. Run: make peers PEERS={installed}"


def installed_version(installed: Path, package: str, program: str) -> str | None:
    """Return the versions of a package and its server, or None if one of them is not installed."""
    found = next(installed.glob(f"python/lib/*/site-packages/{package}-*.dist-info"), None)
    path = installed / "conda" / "bin" / program
    if found is None or not path.exists():
        return None
    server = subprocess.run([path, "--version"], capture_output=True, text=True, check=True).stdout.strip()
    return f"{found.stem}; {server}"
