"""`holdfast dev` and `holdfast cluster up` in a terminal that is closed, and on a machine that has slept."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from benchmarks.harness.processes import free_ports
from tests.cluster.cli.test_dev import APP
from tests.cluster.cli.test_exit_codes import SCRIPT
from tests.cluster.real_node import run_cli
from tests.system.harness.wrong_clock import WrongClock
from tests.waiting import eventually

pytestmark = pytest.mark.slow(10)

AS_ON_MACOS = """
import os, sys
if "holdfast_cluster.node.host.exit_with_parent" in sys.orig_argv:
    import ctypes, types
    ctypes.CDLL = lambda _: types.SimpleNamespace(prctl=lambda *_: 0)
    with open(os.path.join(os.path.dirname(__file__), "children"), "a") as file:
        print(os.getpid(), file=file)
"""
"""Lists the children of a command, and keeps them from asking for a signal at their parent's death."""
LOGIN = """
import fcntl, os, signal, sys, termios
signal.signal(signal.SIGHUP, signal.SIG_DFL)
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execvp(sys.argv[1], sys.argv[1:])
"""
DEV, NODE, NODES = ("dev", "app.py"), ("cluster", "up", "--nodes", "1"), ("cluster", "up")
READY = {"dev": "serves shop", "cluster": "no problems found"}


class Terminal:
    """A pseudo-terminal that runs one command. The command leads the session, so the kernel sends it SIGHUP."""

    def __init__(self, directory: Path, command: list[str]) -> None:
        self._children, self._screen, self.port = directory / "site" / "children", b"", free_ports(30)
        self._children.write_text("")
        self._window, device = pty.openpty()
        os.set_blocking(self._window, False)
        self.is_open = True
        search_path = os.pathsep.join(filter(None, [str(directory / "site"), os.environ.get("PYTHONPATH")]))
        temporary = str((directory / "tmp").resolve())
        self.process = subprocess.Popen(
            [sys.executable, "-c", LOGIN, *command, "--port-base", str(self.port)],
            stdin=device, stdout=device, stderr=device, cwd=directory, start_new_session=True,
            env={**os.environ, "PYTHONPATH": search_path, "TMPDIR": temporary, "COLUMNS": "500"},
        )  # fmt: skip
        os.close(device)

    def screen(self) -> str:
        with suppress(OSError):  # Nothing more was written, or the command has ended.
            while written := os.read(self._window, 1 << 16):
                self._screen += written
        return self._screen.decode(errors="replace")

    def expect(self, text: str) -> None:
        eventually(lambda: text in self.screen(), f"it prints {text!r}", 120)

    def press_ctrl_c(self) -> None:
        os.write(self._window, b"\x03")

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            os.close(self._window)

    def children(self) -> list[int]:
        """Return those that run. An orphan that has ended may remain a zombie."""
        pids = self._children.read_text().split()
        listed = subprocess.run(["ps", "-o", "pid=,stat=", "-p", ",".join(pids)], capture_output=True, check=False)
        return [int(pid) for pid, state in map(bytes.split, listed.stdout.splitlines()) if not state.startswith(b"Z")]

    def warnings(self) -> list[dict[str, str]] | None:
        """Return the troubles, or None unless `holdfast status` exits with 0."""
        if self.is_open:
            self.screen()  # The command blocks if nobody reads.
        done = run_cli("status", "--json", "--address", f"127.0.0.1:{self.port + 1}")
        return done.json["troubles"] if done.code == 0 else None


Start = Callable[..., Terminal]


@pytest.fixture
def short_tmp() -> Iterator[Path]:
    """The app's socket is in the temporary directory, and pytest's paths are too long for that."""
    with TemporaryDirectory() as directory:
        yield Path(directory)


@pytest.fixture
def start(tmp_path: Path, short_tmp: Path) -> Iterator[Start]:
    (tmp_path / "site").mkdir()
    (tmp_path / "tmp").symlink_to(short_tmp)
    (tmp_path / "site" / "sitecustomize.py").write_text(AS_ON_MACOS)
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "words.py").write_text("WORD = 'one'\n")
    started: list[Terminal] = []

    def start_terminal(*arguments: str, before: tuple[str, ...] = ()) -> Terminal:
        started.append(Terminal(tmp_path, [*before, SCRIPT, *arguments]))
        return started[-1]

    yield start_terminal
    for terminal in started:
        print(terminal.screen() if terminal.is_open else "")
        terminal.process.kill()
        terminal.process.wait()
        terminal.close()
        for pid in terminal.children():
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("command", "is_ready"),
    [
        (DEV, True),
        (NODE, True),
        pytest.param(DEV, False, marks=pytest.mark.long),
        pytest.param(NODES, False, marks=pytest.mark.long),
        pytest.param(NODES, True, marks=pytest.mark.long),
    ],
)
def test_closing_the_terminal_ends_the_command_and_its_children(
    start: Start, tmp_path: Path, command: tuple[str, ...], is_ready: bool
) -> None:
    terminal = start(*command, *(["--ephemeral"] if command == DEV else []))
    if is_ready:
        terminal.expect(READY[command[0]])
    eventually(terminal.children, "a child runs")
    terminal.close()

    def has_ended() -> bool:
        terminal.process.send_signal(signal.SIGHUP)  # A shell passes the signal on, at a time of its own.
        return terminal.process.poll() is not None

    eventually(has_ended, "the command ends")
    assert terminal.children() == []
    assert not list((tmp_path / "tmp").glob("holdfast-dev-*"))


@pytest.mark.long
def test_a_terminal_that_is_closed_while_the_node_starts_leaves_nothing(start: Start, tmp_path: Path) -> None:
    terminal = start(*DEV, "--ephemeral")
    eventually(lambda: list((tmp_path / "tmp").glob("holdfast-dev-*/*")), "the node has begun to start")
    terminal.close()
    assert terminal.process.wait(60) == 0
    assert terminal.children() == []
    assert not list((tmp_path / "tmp").glob("holdfast-dev-*"))


@pytest.mark.long
def test_a_second_ctrl_c_ends_an_app_that_does_not_stop(start: Start, tmp_path: Path) -> None:
    stubborn = "import signal, time\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)\nprint('deaf')\ntime.sleep(600)\n"
    (tmp_path / "app.py").write_text(stubborn)
    terminal = start(*DEV)
    terminal.expect("deaf")
    terminal.press_ctrl_c()
    terminal.expect("stopping")
    terminal.press_ctrl_c()
    terminal.process.wait(60)
    eventually(lambda: not terminal.children(), "the app ends")


@pytest.mark.parametrize("command", [DEV, pytest.param(NODE, marks=pytest.mark.long)])
@pytest.mark.long
def test_under_nohup_the_command_and_its_children_keep_running(
    start: Start, tmp_path: Path, command: tuple[str, ...]
) -> None:
    terminal, output = start(*command, before=("nohup",)), tmp_path / "nohup.out"
    eventually(lambda: output.exists() and READY[command[0]] in output.read_text(), "it is ready", 120)
    [child] = terminal.children()
    terminal.close()
    terminal.process.send_signal(signal.SIGHUP)
    eventually(lambda: terminal.warnings() == [], "the node still responds")
    assert terminal.children() == [child]
    os.kill(child, signal.SIGKILL)
    eventually(lambda: set(terminal.children()) - {child}, "the command still restarts its child")


@pytest.mark.parametrize(("command", "nodes"), [(DEV, 1), pytest.param(NODES, 3, marks=pytest.mark.long)])
def test_after_a_sleep_a_restart_is_advised_and_ends_the_warning(
    start: Start, tmp_path: Path, command: tuple[str, ...], nodes: int
) -> None:
    clock = WrongClock(tmp_path / "site")
    with (tmp_path / "site" / "sitecustomize.py").open("a") as file:
        file.write(AS_ON_MACOS)
    terminal = start(*command)
    terminal.expect(READY[command[0]])
    clock.set(8 * 3_600)
    terminal.expect("about 8h behind")
    terminal.expect("restart the node")
    expected = [("clock_skew", "time_behind")] * nodes
    eventually(
        lambda: [(each["kind"], each["circumstance"]) for each in terminal.warnings() or ()] == expected,
        "each node warns, and the exit code is 0",
    )
    assert "NTP" not in terminal.screen()
    terminal.press_ctrl_c()
    eventually(lambda: terminal.screen() and terminal.process.poll() == 0, "the command ends")

    terminal = start(*command)
    terminal.expect(READY[command[0]])
    eventually(lambda: terminal.warnings() == [], "nothing needs attention")
    assert "clock" not in terminal.screen()
