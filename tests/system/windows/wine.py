"""A Windows machine under Wine, on which pip has installed a distribution of this repository."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.harness.processes import Process
from tests.toolbox.windows_python import VERSION
from tests.tools import tool

COMMAND_SECONDS_MAX = 300.0
"""The first command also creates Wine's folder, which takes a minute on a busy machine."""
CODE_PAGE = "cp1252"
"""The encoding of pipes and files on an English Windows."""
HOLDFAST = ("-c", "import sys; from holdfast_cluster.cli.main import main; sys.exit(main())")
"""What holdfast.exe runs in a child process, which `interrupt` would not reach."""


def windows_path(path: Path | str) -> str:
    return "Z:" + str(path).replace("/", "\\")


@dataclass(frozen=True)
class Windows:
    prefix: Path
    """The folder in which Wine keeps the drive C: and the registry."""
    user_base: Path
    """The folder into which pip installs."""
    folder: Path
    """The working directory."""
    variables: dict[str, str] = field(default_factory=dict)

    def command(self, *arguments: str) -> list[str]:
        """Return the command line for Python with these arguments, or for a program that ends with .exe."""
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "Wine must not reach a network"
        python = [] if arguments[0].endswith(".exe") else [tool("windows-python")]
        return [tool("wine"), *python, *arguments]

    def environment(self, **variables: str) -> dict[str, str]:
        python = Path(tool("windows-python")).parent
        return {
            "HOME": str(self.prefix.parent),
            "LANG": "C.UTF-8",
            "PYTHONUSERBASE": windows_path(self.user_base),
            "WINEDEBUG": "-all",
            # Wine would offer to download the first two, and its debugger would keep a crashed program alive.
            "WINEDLLOVERRIDES": "mscoree,mshtml,winedbg.exe,winemenubuilder.exe=",
            "WINEPATH": ";".join(map(windows_path, (python, python / "Library" / "bin"))),
            "WINEPREFIX": str(self.prefix),
            **self.variables,
            **variables,
        }

    def run(self, *arguments: str, input: bytes = b"", **variables: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(
            self.command(*arguments),
            cwd=self.folder,
            env=self.environment(**variables),
            input=input,
            capture_output=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )

    def done(self, *arguments: str, input: bytes = b"", **variables: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.run(*arguments, input=input, **variables)
        output, errors = (each.decode(CODE_PAGE, "replace") for each in (done.stdout, done.stderr))
        assert (done.returncode, "Traceback" in errors) == (0, False), f"{arguments}\n{output}\n{errors}"
        return output.replace("\r\n", "\n").strip()

    def holdfast(self, *arguments: str, input: bytes = b"", **variables: str) -> str:
        return self.done(*HOLDFAST, *arguments, input=input, **variables)

    def install(self, source: Path) -> None:
        """The dependencies are there already, so pip only checks them, with the markers of Windows."""
        self.run_at_start("copies", "import _winapi; del _winapi.CopyFile2")  # Wine 8 lacks it; shutil does without.
        options = ("--user", "--no-index", "--no-build-isolation", "--no-compile")
        self.done("-m", "pip", "install", *options, windows_path(source))

    def run_at_start(self, name: str, line: str) -> None:
        """Make each Python process begin with a line that starts with an import."""
        packages = self.user_base / f"Python{VERSION.replace('.', '')}" / "site-packages"
        packages.mkdir(parents=True, exist_ok=True)
        (packages / f"{name}.pth").write_text(f"{line}\n")

    @contextmanager
    def started(self, name: str, *arguments: str, **variables: str) -> Iterator[Process]:
        """Run a program in the background. Its output passes through a pipe, since Wine can't use an appended file."""
        settings = [f"{key}={value}" for key, value in self.environment(PYTHONUNBUFFERED="1", **variables).items()]
        piped = ["bash", "-c", 'exec "$@" < <(:) > >(cat) 2>&1', name, "env", "-i", *settings]
        process = Process(name, [*piped, *self.command(*arguments)], self.folder / f"{name}.log", cwd=self.folder)
        process.start()
        try:
            yield process
        finally:
            process.kill()
            print(f"--- {name}\n{log_of(process)}")


@contextmanager
def booted(prefix: Path) -> Iterator[None]:
    """Keep Wine's server running. Otherwise each command would start it, and wait for its services to end."""
    machine = Windows(prefix, prefix, prefix.parent)
    server, environment = str(Path(tool("wine")).with_name("wineserver")), machine.environment()
    quiet = {"env": environment, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "check": True}
    prefix.mkdir()
    subprocess.run([server, "--persistent"], **quiet)
    try:
        subprocess.run(machine.command("wineboot.exe"), timeout=COMMAND_SECONDS_MAX, **quiet)
        yield
    finally:
        subprocess.run([server, "--kill"], **quiet)
        subprocess.run([server, "--wait"], **quiet)
        shutil.rmtree(prefix)  # It has 700 MB.


def interrupt(process: Process) -> None:
    """Press Ctrl-C. Wine turns the signal into the console's event."""
    os.kill(process.pid, signal.SIGINT)


def log_of(process: Process) -> str:
    return process.log.read_text(CODE_PAGE, "replace")
