"""Runs the user's app as a child process."""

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
"""Time allowed for a graceful stop. Work that is unfinished by then is retried after the restart."""
LISTEN_SECONDS_MAX = 30.0
"""Time allowed for the app to start listening; large libraries are slow to import."""
POLL_SECONDS = 0.05


FORK_SUPPORT = "GRPC_ENABLE_FORK_SUPPORT"
"""With fork support, gRPC logs a line on stderr for each fork. It is not needed, since we fork only to exec."""


NODE_PORT = 9080
"""The port on which apps built with Restate's SDKs listen, unless PORT is set."""
NODE_VERSION_MIN = 22
NODE_SUFFIXES = (".ts", ".mts", ".cts", ".js", ".mjs", ".cjs", ".json")


@dataclass(frozen=True)
class AppTarget:
    """The APP argument of `holdfast dev`: a file that serves when it is run, or an attribute that holds services."""

    text: str
    command: tuple[str, ...]
    root: Path
    """The directory that contains the app's source files."""
    suffixes: tuple[str, ...] = (".py",)
    """The suffixes of the app's source files."""
    port: int = 0
    """The TCP port of a Node.js app; 0 for a Python app, which listens on a unix socket."""
    bin_directories: tuple[str, ...] = ()
    """Directories that are searched before PATH, since an app may install its own Node.js."""

    def address(self, socket_path: Path) -> str:
        return f"http://127.0.0.1:{self.port}" if self.port else f"unix:{socket_path}"

    @staticmethod
    def of(text: str) -> AppTarget:
        """Parse the APP argument, or raise `CommandFailed`."""
        if text.endswith(NODE_SUFFIXES):
            return _node_target(text, _existing(text))
        path, colon, attribute = text.rpartition(":")
        if not colon:
            return AppTarget(text, (sys.executable, text), _existing(text).parent)
        if not path or not attribute:
            raise _malformed(text)
        root = _existing(path).parent if path.endswith(".py") else Path.cwd()
        return AppTarget(text, (sys.executable, "-m", "holdfast", "serve", text), root)


def _node_target(text: str, file: Path) -> AppTarget:
    """Return the target for a JavaScript or TypeScript file, or for a package.json."""
    package_roots = [directory for directory in file.parents if (directory / "package.json").is_file()]
    root = package_roots[0] if package_roots else file.parent
    port = os.environ.get("PORT", str(NODE_PORT))
    if not port.isdecimal() or not 1 <= int(port) <= 65_535:
        raise CommandFailed(f"PORT must be a port number, got {port!r}", USAGE)

    bin_directories = tuple(str(package_root / "node_modules" / ".bin") for package_root in package_roots)

    def program(name: str) -> str | None:
        return shutil.which(name, path=os.pathsep.join((*bin_directories, os.environ.get("PATH", os.defpath))))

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
            raise CommandFailed("npm is not installed; it is needed to run the scripts of package.json", USAGE)
        command: tuple[str, ...] = ("--group", npm, "run", "--silent", script)
    elif file.suffix in (".ts", ".mts", ".cts"):
        # Without tsx, Node.js only strips the types.
        has_tsx = any((package_root / "node_modules" / "tsx").is_dir() for package_root in package_roots)
        options = ("--import", "tsx") if has_tsx else ("--experimental-strip-types", "--no-warnings")
        command = (node, *options, str(file))
    else:
        command = (node, str(file))
    return AppTarget(
        text=text, command=command, root=root, suffixes=NODE_SUFFIXES, port=int(port), bin_directories=bin_directories
    )


def _script(text: str, file: Path) -> str:
    """Return the name of the script in package.json that runs the app."""
    try:
        scripts = json.loads(file.read_bytes()).get("scripts", {})
        found = next((name for name in ("dev", "start") if name in scripts), None)
    except (ValueError, AttributeError, TypeError) as error:
        raise CommandFailed(f"{text} is not a valid package.json: {error}", USAGE) from error
    if found is None:
        raise CommandFailed(f'{text} has no "dev" or "start" script; name the file to run instead', USAGE)
    return found


def _existing(text: str) -> Path:
    path = Path(text)
    if path.is_file():
        return path.resolve()
    if path.suffix not in (".py", *NODE_SUFFIXES) and not path.exists():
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
        """Start the app. ``node`` is the address that the app's own clients connect to."""
        environment = {
            **os.environ, "HOLDFAST_BIND": f"unix:{path}", "HOLDFAST_ADDRESS": node, "PYTHONUNBUFFERED": "1",
            "HOLDFAST_REGISTER": "",
            "HOLDFAST_CONNECT": "",
        }  # fmt: skip
        if target.port:
            environment["PORT"] = str(target.port)
            environment["PATH"] = os.pathsep.join((*target.bin_directories, os.environ.get("PATH", os.defpath)))
        environment.pop(FORK_SUPPORT, None)
        # A separate session keeps Ctrl-C from reaching the app, so that it can be stopped before the node.
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "holdfast_cluster.node.exit_with_parent", str(os.getpid()), *target.command,
            env=environment, stdin=asyncio.subprocess.DEVNULL, start_new_session=True,
            cwd=target.root if target.port else None,
        )  # fmt: skip
        return AppProcess(process, target, path)

    @staticmethod
    def is_port_free(target: AppTarget) -> bool:
        """Return whether the app's port is free."""
        return not target.port or not _accepts_connections(target.port, Path())

    @property
    def ended(self) -> bool:
        return self._process.returncode is not None

    async def wait(self) -> int:
        """Wait for the app to exit and return its exit code, or the negated number of the signal that killed it."""
        return await self._process.wait()

    async def wait_until_listening(self) -> bool:
        """Wait until the app accepts connections. Return False if it exits first or the wait times out."""
        deadline = asyncio.get_running_loop().time() + LISTEN_SECONDS_MAX
        while not self.ended and asyncio.get_running_loop().time() < deadline:
            if _accepts_connections(self._target.port, self._path):
                return True
            await asyncio.sleep(POLL_SECONDS)
        return False

    async def stop(self) -> None:
        if self.ended:
            return
        if self._target.port:
            os.killpg(self._process.pid, signal.SIGTERM)  # npm does not forward the signal.
        else:
            self._process.send_signal(signal.SIGTERM)
        try:
            async with asyncio.timeout(STOP_SECONDS_MAX):
                await self._process.wait()
        except TimeoutError:
            os.killpg(self._process.pid, signal.SIGKILL)
            await self._process.wait()


def _accepts_connections(port: int, path: Path) -> bool:
    with socket.socket(socket.AF_INET if port else socket.AF_UNIX) as probe:
        try:
            probe.connect(("127.0.0.1", port) if port else str(path))
        except OSError:
            return False
    return True
