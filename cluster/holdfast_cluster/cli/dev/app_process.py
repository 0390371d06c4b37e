"""The user's app as a process of its own."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from holdfast_cluster.cli.common.failure import USAGE, CommandFailed

STOP_SECONDS_MAX = 2.0
"""What a handler has not finished by then is done again after the restart."""
LISTEN_SECONDS_MAX = 30.0
"""Imports of large libraries take their time."""
POLL_SECONDS = 0.05


FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"
"""gRPC prepares for forks that use it afterwards, and says so on stderr each time. Ours only begin other programs."""


NODE_PORT = 9080
"""Where apps made with Restate's SDKs listen, unless PORT says otherwise."""
NODE_VERSION_MIN = 22
NODE_FILES = (".ts", ".mts", ".cts", ".js", ".mjs", ".cjs", ".json")


@dataclass(frozen=True)
class AppTarget:
    """APP of `holdfast dev`: a file that serves when it is run, or an attribute that holds services."""

    text: str
    command: tuple[str, ...]
    root: Path
    """Files below it belong to the app."""
    files: tuple[str, ...] = (".py",)
    """How their names end."""
    port: int = 0
    """Where it listens, when it is one of Node.js; else on a unix socket."""
    programs: tuple[str, ...] = ()
    """Directories that are looked through before the PATH: an app may bring its own Node.js along."""

    def address(self, socket_path: Path) -> str:
        return f"http://127.0.0.1:{self.port}" if self.port else f"unix:{socket_path}"

    @staticmethod
    def of(text: str) -> AppTarget:
        """Raises CommandFailed."""
        if text.endswith(NODE_FILES):
            return _node_target(text, _existing(text))
        path, colon, attribute = text.rpartition(":")
        if not colon:
            return AppTarget(text, (sys.executable, text), _existing(text).parent)
        if not path or not attribute:
            raise _malformed(text)
        root = _existing(path).parent if path.endswith(".py") else Path.cwd()
        return AppTarget(text, (sys.executable, "-m", "holdfast", "serve", text), root)


def _node_target(text: str, file: Path) -> AppTarget:
    """Of a file for Node.js, or of a package.json. Raises CommandFailed."""
    homes = [directory for directory in file.parents if (directory / "package.json").is_file()]
    root = homes[0] if homes else file.parent
    port = os.environ.get("PORT", str(NODE_PORT))
    if not port.isdecimal() or not 1 <= int(port) <= 65_535:
        raise CommandFailed(f"PORT is {port!r}, it must be the number of a port", USAGE)

    programs = tuple(str(home / "node_modules" / ".bin") for home in homes)

    def program(name: str) -> str | None:
        return shutil.which(name, path=os.pathsep.join((*programs, os.environ.get("PATH", os.defpath))))

    node = program("node")
    if node is None:
        raise CommandFailed("Node.js is not installed: there is no `node` on the PATH", USAGE)
    version = subprocess.run([node, "--version"], capture_output=True, text=True, check=False).stdout.strip()
    if version.startswith("v") and int(version[1:].partition(".")[0]) < NODE_VERSION_MIN:
        raise CommandFailed(f"{node} is Node.js {version}; Restate's SDK needs {NODE_VERSION_MIN} or newer", USAGE)
    if file.name == "package.json":
        script = _script(text, file)
        npm = shutil.which("npm")
        if npm is None:
            raise CommandFailed("npm is not installed, which runs the scripts of package.json", USAGE)
        command: tuple[str, ...] = ("--group", npm, "run", "--silent", script)
    elif file.suffix in (".ts", ".mts", ".cts"):
        has_tsx = any((home / "node_modules" / "tsx").is_dir() for home in homes)  # else types are only stripped
        options = ("--import", "tsx") if has_tsx else ("--experimental-strip-types", "--no-warnings")
        command = (node, *options, str(file))
    else:
        command = (node, str(file))
    return AppTarget(text, command, root, NODE_FILES, int(port), programs)


def _script(text: str, file: Path) -> str:
    """Which of the scripts runs the app. Raises CommandFailed."""
    try:
        scripts = json.loads(file.read_bytes()).get("scripts", {})
        found = next((name for name in ("dev", "start") if name in scripts), None)
    except (ValueError, AttributeError, TypeError) as error:
        raise CommandFailed(f"{text} is no package.json: {error}", USAGE) from error
    if found is None:
        raise CommandFailed(f'{text} has neither a script "dev" nor "start"; name the file to run instead', USAGE)
    return found


def _existing(text: str) -> Path:
    path = Path(text)
    if path.is_file():
        return path.resolve()
    if path.suffix not in (".py", *NODE_FILES) and not path.exists():
        raise _malformed(text)
    raise CommandFailed(f"there is no file {text}", USAGE)


def _malformed(text: str) -> CommandFailed:
    return CommandFailed(f"{text!r} is neither a file like app.py nor an attribute like shop.app:services", USAGE)


class AppProcess:
    """One run of the app, listening on its port or on the unix socket ``path``."""

    def __init__(self, process: asyncio.subprocess.Process, target: AppTarget, path: Path) -> None:
        self._process = process
        self._target = target
        self._path = path

    @staticmethod
    async def start(target: AppTarget, path: Path, node: str) -> AppProcess:
        """``node`` is the address for the app's own clients."""
        environment = {
            **os.environ, "HOLDFAST_BIND": f"unix:{path}", "HOLDFAST_ADDRESS": node, "PYTHONUNBUFFERED": "1",
            "HOLDFAST_REGISTER": "",
        }  # fmt: skip
        if target.port:
            environment["PORT"] = str(target.port)
            environment["PATH"] = os.pathsep.join((*target.programs, os.environ.get("PATH", os.defpath)))
        environment.pop(FORK_SUPPORT, None)
        # A session of its own: Ctrl-C is for us, and we stop the app in our own order.
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "holdfast_cluster.cli.common.exit_with_parent", str(os.getpid()), *target.command,
            env=environment, stdin=asyncio.subprocess.DEVNULL, start_new_session=True,
            cwd=target.root if target.port else None,
        )  # fmt: skip
        return AppProcess(process, target, path)

    @staticmethod
    def is_free(target: AppTarget) -> bool:
        """Whether nobody else listens where it is to listen."""
        return not target.port or not _takes_connections(target.port, Path())

    @property
    def ended(self) -> bool:
        return self._process.returncode is not None

    async def wait(self) -> int:
        """The exit code; negative: the signal that ended it."""
        return await self._process.wait()

    async def listening(self) -> bool:
        """Wait until it takes connections. False: it ended before, or does not listen at all."""
        deadline = asyncio.get_running_loop().time() + LISTEN_SECONDS_MAX
        while not self.ended and asyncio.get_running_loop().time() < deadline:
            if _takes_connections(self._target.port, self._path):
                return True
            await asyncio.sleep(POLL_SECONDS)
        return False

    async def stop(self) -> None:
        if self.ended:
            return
        if self._target.port:
            os.killpg(self._process.pid, signal.SIGTERM)  # npm does not pass it on
        else:
            self._process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(STOP_SECONDS_MAX):
                await self._process.wait()
        except TimeoutError:
            os.killpg(self._process.pid, signal.SIGKILL)
            await self._process.wait()


def _takes_connections(port: int, path: Path) -> bool:
    with socket.socket(socket.AF_INET if port else socket.AF_UNIX) as probe:
        try:
            probe.connect(("127.0.0.1", port) if port else str(path))
        except OSError:
            return False
    return True
