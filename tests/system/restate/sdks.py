"""Restate's official SDKs, from the package registries, and the processes that serve handlers with them."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from examples.demo.processes import ROOT, Process

HERE = Path(__file__).parent
INSTALLED = ROOT / ".venv" / "restate-sdks"
PYTHON_PACKAGES = ("restate-sdk[serde]==1.3.0", "hypercorn==0.18.0")
SECONDS_MAX = 240.0
MODES = {
    "TypeScript, both ways": ("node", "both ways"),
    "TypeScript, request-response": ("node", "request-response"),
    "TypeScript, HTTP/1.1": ("node", "HTTP/1.1"),
    "TypeScript, Lambda": ("node", "Lambda"),
    "Python, both ways": ("python", "both ways"),
    "Python, request-response": ("python", "request-response"),
}


def endpoint(mode: str, directory: Path, port: int, **environment: str) -> Process:
    """Return a process that serves services.mjs or services.py. Skips the test if the SDK cannot be installed."""
    language, how = MODES[mode]
    environment |= {"PORT": str(port), "MODE": how}
    log = directory / f"endpoint-{port}.log"
    if language == "node":
        home = node_sdk()
        command = [str(home / "node_modules/node/bin/node"), str(home / "services.mjs")]
        return Process("endpoint", command, log, environment, home)
    home = python_sdk()
    environment["PYTHONPATH"] = f"{home}:{HERE}"
    command = [sys.executable, "-m", "hypercorn", "services:app", "--workers", "0", "--bind", f"127.0.0.1:{port}"]
    return Process("endpoint", command, log, environment, directory)


@cache
def node_sdk() -> Path:
    sources = [HERE / "package.json", HERE / "services.mjs"]
    home = _installed(
        "node", (HERE / "package.json").read_text(), ["npm", "install", "--no-audit", "--no-fund"], sources
    )
    for source in sources:  # Node.js looks for packages next to the script
        copy = shutil.copy(source, home / f"{source.name}.{os.getpid()}")
        os.replace(copy, home / source.name)  # atomically, since another worker's endpoint may be reading it
    return home


@cache
def python_sdk() -> Path:
    command = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--target", "."]
    return _installed("python", repr(PYTHON_PACKAGES), [*command, *PYTHON_PACKAGES])


@cache
def command_line() -> Path:
    """Install Restate's CLI, which uses the admin port, together with its TypeScript client."""
    packages = ["@restatedev/restate@1.7.12", "@restatedev/restate-sdk-clients@1.17.2"]
    command = ["npm", "install", "--no-audit", "--no-fund", *packages]
    return _installed("command-line", repr(command), command)


def _installed(name: str, version: str, command: list[str], sources: list[Path] | None = None) -> Path:
    """Install a package once for all tests and runs, and again when ``version`` changes."""
    home = INSTALLED / f"{name}-{hashlib.sha256(version.encode()).hexdigest()[:12]}"
    home.mkdir(parents=True, exist_ok=True)
    with (home / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if (home / ".done").exists():
            return home
        for source in sources or ():
            shutil.copy(source, home)
        try:
            done = subprocess.run(command, cwd=home, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
        except (OSError, subprocess.TimeoutExpired) as error:
            pytest.skip(f"Restate's SDK for {name} can't be installed: {error}")
        if done.returncode:
            pytest.skip(f"Restate's SDK for {name} can't be installed: {done.stderr[-300:]}")
        (home / ".done").touch()
    return home
