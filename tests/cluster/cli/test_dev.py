"""`holdfast dev` with an app that is edited, broken and repaired, and that crashes."""

from __future__ import annotations

import os
import pty
import re
import shlex
import signal
import socket
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from benchmarks.harness.processes import ROOT, Process
from tests.cluster.cli.test_exit_codes import SCRIPT, script
from tests.cluster.real_node import CommandResult, RealNode
from tests.waiting import eventually

APP = """
from holdfast import Context, Service, serve
from words import WORD

shop = Service("shop")

@shop.handler
async def say(ctx: Context) -> str:
    return WORD

if __name__ == "__main__":
    serve([shop])
"""
CRASH_ONCE = """
    import os, pathlib
    if not pathlib.Path("crashed").exists():
        pathlib.Path("crashed").touch()
        os._exit(7)
"""
_NODE = re.compile(
    r"node on http://127\.0\.0\.1:(\d+) \(calls\), 127\.0\.0\.1:(\d+) \(gRPC\), http://127\.0\.0\.1:(\d+)"
)


class Dev:
    """A `holdfast dev` process and its output."""

    def __init__(self, directory: Path, target: str, *options: str) -> None:
        self.directory = directory
        command = [SCRIPT, "dev", "--port-base", "0", target, *options]
        self.process = Process("dev", command, directory.parent / "dev.log", cwd=directory)
        self.node = RealNode(directory, process=self.process)
        self._read = 0

    def start(self) -> None:
        self._read = len(self.process.log.read_text()) if self.process.log.exists() else 0
        self.process.start()
        found = self.expect(_NODE.search)
        self.node.http, self.node.grpc, self.node.admin = map(int, found.groups())

    @property
    def unread_output(self) -> str:
        """The output after the last match of `expect`."""
        return self.process.log.read_text()[self._read :]

    def expect(self, pattern: str | Callable[[str], re.Match[str] | None]) -> re.Match[str]:
        """Wait for matching output that follows the previous match."""
        search = re.compile(re.escape(pattern)).search if isinstance(pattern, str) else pattern
        try:
            found = eventually(lambda: search(self.unread_output), f"it prints {pattern!r}", process=self.process)
        except AssertionError as error:
            raise AssertionError(f"{error}; its output was\n{self.process.log.read_text()}") from None
        assert found is not None
        self._read += found.end()
        return found

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)

    def call(self, target: str = "shop/say") -> str:
        return self.node.done("call", target)

    def cli(self, *arguments: str) -> CommandResult:
        return self.node.cli(*arguments)


@pytest.fixture
def app(tmp_path: Path) -> Path:
    """A directory with an app whose handler returns "one"."""
    directory = tmp_path / "project"
    directory.mkdir()
    (directory / "app.py").write_text(APP)
    (directory / "words.py").write_text("WORD = 'one'\n")
    return directory


@pytest.fixture
def start(app: Path) -> Iterator[Callable[..., Dev]]:
    started: list[Dev] = []

    def start_dev(target: str = "app.py", *options: str) -> Dev:
        dev = Dev(app, target, *options)
        started.append(dev)
        dev.start()
        return dev

    yield start_dev
    for dev in started:
        dev.process.stop()
        print(dev.process.log.read_text())


@pytest.fixture
def dev(start: Callable[..., Dev]) -> Dev:
    started = start()
    started.expect("app.py serves shop (say)")
    return started


def test_an_edit_is_served_as_a_new_revision(dev: Dev) -> None:
    dev.expect("holdfast call shop/say")
    assert dev.call() == '"one"'
    [address] = [each["address"] for each in dev.node.json("deployments", "list")["deployments"]]
    dev.write("words.py", "WORD = 'two'\n")
    dev.expect("words.py changed")
    dev.expect(f"serving shop on {address}")
    dev.expect("app.py serves shop (say)")
    assert dev.call() == '"two"'
    [deployment] = dev.node.json("deployments", "list")["deployments"]
    assert deployment["services"] == [{"name": "shop", "revision": 2, "latest": True}]


@pytest.mark.slow
@pytest.mark.needs("curl")
def test_the_commands_that_it_suggests_work(app: Path, start: Callable[..., Dev]) -> None:
    takes_a_name = APP.replace("(ctx: Context)", "(ctx: Context, name: str)").replace(
        "WORD\n\nif", "f'Hello {name}'\n\nif"
    )
    (app / "app.py").write_text(takes_a_name)
    dev = start()
    dev.expect("app.py serves shop (say)")
    curl = dev.expect(re.compile(r"try   (curl .*)").search)[1]
    call = dev.expect(re.compile(r"or    (holdfast .*)").search)[1]
    assert subprocess.run(curl, shell=True, capture_output=True, text=True, check=True).stdout == '"Hello Ada"'
    assert script("", *shlex.split(call)[1:]).stdout == '"Hello Ada"\n'


@pytest.mark.slow
@pytest.mark.long
def test_the_suggested_command_resumes_a_paused_invocation(app: Path, start: Callable[..., Dev]) -> None:
    once = '@shop.handler(retry=RetryPolicy(max_attempts=1), on_max_attempts="pause")'
    text = APP.replace("import C", "import RetryPolicy, C").replace("@shop.handler", once)
    (app / "app.py").write_text(text.replace("return WORD", "return WORD.lower()"))
    (app / "words.py").write_text("WORD = 1\n")
    dev = start()
    dev.expect("app.py serves shop (say)")
    invocation = dev.node.done("send", "shop/say")
    resume = dev.expect(re.compile(r"it is paused; run `(holdfast .*)`").search)[1]
    dev.write("words.py", "WORD = 'one'\n")
    dev.expect("app.py serves shop (say)")
    assert script("", *shlex.split(resume)[1:]).returncode == 0
    assert dev.node.done("invocations", "attach", invocation) == '"one"'


@pytest.mark.slow
def test_a_syntax_error_is_shown_and_repaired(dev: Dev) -> None:
    dev.write("app.py", APP + "\ndef (\n")
    dev.expect("SyntaxError")
    dev.expect("app.py exited with code 1 before it served anything")
    waiting = dev.node.done("send", "shop/say")
    dev.write("app.py", APP.replace("return WORD", "return WORD + '!'"))
    dev.expect("app.py serves shop")
    assert dev.node.done("invocations", "attach", waiting) == '"one!"', "calls sent meanwhile are retained"


@pytest.mark.slow
@pytest.mark.long
def test_handlers_can_be_added_and_removed(dev: Dev) -> None:
    dev.write("app.py", APP.replace("def say", "def tell"))
    dev.expect("app.py serves shop (tell)")
    dev.expect("service 'shop' no longer has: say")
    assert dev.call("shop/tell") == '"one"'
    assert dev.cli("call", "shop/say").code == 3


@pytest.mark.slow
@pytest.mark.long
def test_a_crashed_app_is_restarted(dev: Dev) -> None:
    dev.write("app.py", APP.replace("    return WORD", CRASH_ONCE + "    return WORD"))
    dev.expect("app.py serves shop")
    waiting = dev.node.done("send", "shop/say")
    dev.expect("app.py exited with code 7; restarting in 0.5 s")
    dev.expect("app.py serves shop")
    assert dev.node.done("invocations", "attach", waiting) == '"one"'


@pytest.mark.slow
@pytest.mark.long
def test_a_service_may_become_an_object(dev: Dev) -> None:
    changed = APP.replace("Service", "VirtualObject").replace("Context", "ObjectContext")
    dev.write("app.py", changed)
    dev.expect("app.py serves shop (say)")
    dev.expect("service 'shop' changes from service to virtual object")
    assert dev.call("shop/key/say") == '"one"'


@pytest.mark.slow
@pytest.mark.long
def test_a_handler_that_hangs_does_not_hold_up_an_edit(dev: Dev) -> None:
    hangs = APP.replace(
        "async def say(ctx: Context) -> str:", "def say(ctx: Context) -> str:\n    import time; time.sleep(600)"
    )
    dev.write("app.py", hangs)
    dev.expect("app.py serves shop")
    stuck = dev.node.done("send", "shop/say")
    eventually(lambda: running(dev.node), "it hangs")
    dev.write("app.py", APP)
    dev.expect("app.py serves shop")
    assert dev.node.done("invocations", "attach", stuck, "--timeout", "20s") == '"one"'


def running(node: RealNode) -> bool:
    return bool(node.json("invocations", "list", "--status", "running")["invocations"])


@pytest.mark.slow
@pytest.mark.long
def test_a_new_file_in_a_new_folder_belongs_to_the_app(dev: Dev) -> None:
    (dev.directory / "more").mkdir()
    dev.write("more/deep.py", "WORD = 'deep'\n")
    dev.expect("deep.py changed")
    dev.expect("app.py serves shop")
    dev.write("words.py", "from more.deep import WORD as WORD\n")
    dev.expect("words.py changed")
    dev.expect("app.py serves shop")
    assert dev.call() == '"deep"'


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
@pytest.mark.sampled(3)
def test_invocations_survive_a_restart_of_the_command(dev: Dev, how: signal.Signals) -> None:
    later = dev.node.done("send", "shop/say", "--delay", "1s")
    dev.process.end(how)
    dev.start()
    assert dev.node.done("invocations", "attach", later) == '"one"'
    assert (dev.directory / ".holdfast" / ".gitignore").read_text() == "*\n"


@pytest.mark.slow
@pytest.mark.parametrize("target", ["app.py:shop", "app:shop", "app.py:everything"])
def test_an_attribute_is_served_without_a_main_program(app: Path, start: Callable[..., Dev], target: str) -> None:
    (app / "app.py").write_text(APP.partition("if __name__")[0] + "everything = [shop]\n")
    dev = start(target)
    dev.expect(f"{target} serves shop (say)")
    assert dev.call() == '"one"'


@pytest.mark.slow
def test_a_worker_that_names_its_nodes_in_the_code_is_served(app: Path, start: Callable[..., Dev]) -> None:
    (app / "app.py").write_text(APP.replace("[shop]", '[shop], connect="127.0.0.1:1", version="1", processes=2'))
    dev = start()
    dev.expect("app.py serves shop (say)")
    assert dev.call() == '"one"'


def test_ephemeral_data_is_deleted_on_exit(app: Path, start: Callable[..., Dev]) -> None:
    dev = start("app.py", "--ephemeral")
    directory = Path(re.findall(r"data in (\S+)", dev.process.log.read_text())[0])
    assert directory.is_dir()
    dev.expect("app.py serves shop")
    dev.process.stop()
    assert not directory.exists()
    assert not (app / ".holdfast").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("print('hello')\n", "it must call serve([...]), or be passed as FILE:ATTRIBUTE"),
        ("raise RuntimeError('not today')\n", "RuntimeError: not today"),
        ("import nothing_like_that\n", "No module named 'nothing_like_that'"),
        ("from holdfast import serve\nserve([])\n", "there is nothing to serve"),
    ],
)
@pytest.mark.sampled(2)
def test_an_app_that_does_not_serve_is_explained(
    app: Path, start: Callable[..., Dev], text: str, expected: str
) -> None:
    (app / "app.py").write_text(text)
    dev = start()
    dev.expect(expected)
    dev.expect("Waiting for a change.") if "serve([...])" in expected else dev.expect("before it served anything")
    (app / "app.py").write_text(APP)
    dev.expect("app.py serves shop")


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0, pytest.param(25, marks=pytest.mark.long)])
@pytest.mark.long
def test_an_app_that_starts_slowly_is_waited_for(app: Path, seconds: int) -> None:
    waits = f"import os, time\nwhile not os.path.exists('go'): time.sleep(0.05)\ntime.sleep({seconds})\n"
    (app / "app.py").write_text(waits + APP)
    dev = Dev(app, "app.py")
    if not seconds:
        impatient = "from holdfast_cluster.cli import main, dev; import holdfast_cluster.cli.dev.session"
        impatient += "; dev.session.SLOW_START_SECONDS = 0.1; main.main()"
        dev.process.command = [sys.executable, "-c", impatient, *dev.process.command[1:]]
    try:
        dev.start()
        dev.expect("still waiting for it")
        dev.write("go", "")
        dev.expect("app.py serves shop (say)")
        assert dev.call() == '"one"'
    finally:
        dev.process.stop()


@pytest.mark.slow
@pytest.mark.long
def test_the_limit_on_open_files_is_raised(app: Path) -> None:
    (app / "words.py").write_text("import resource\nWORD = str(resource.getrlimit(resource.RLIMIT_NOFILE)[0])\n")
    dev = Dev(app, "app.py")
    dev.process.command = ["sh", "-c", 'ulimit -Sn 256 && ulimit -Hn 1000 && exec "$@"', "sh", *dev.process.command]
    try:
        dev.start()
        dev.expect("app.py serves shop (say)")
        assert dev.call() == '"1000"'
    finally:
        dev.process.stop()


@pytest.mark.slow
def test_the_examples_run_as_documented(tmp_path: Path) -> None:
    data = ("--data-dir", str(tmp_path / "data"))
    greeter = Dev(ROOT, "examples/greeter.py", *data)
    podcast = Dev(ROOT, "examples.podcast.app:services", *data)
    for dev in (greeter, podcast):
        dev.process.log = tmp_path / "dev.log"
    podcast.process.environment = {"PODCAST_DIRECTORY": str(tmp_path)}
    try:
        greeter.start()
        greeter.expect("greeter.py serves greeter (greet), counter (add)")
        assert greeter.node.done("call", "greeter/greet", '"Ada"') == '"Hello Ada, this is visit 1"'
        greeter.process.stop()
        podcast.start()
        podcast.expect("serves show (add, episodes), episode (run, review)")
        job = '{"show": "sea", "title": "Kelp", "cents": 500}'
        started = podcast.node.done("send", "episode/e-1/run", job)
        podcast.node.done("call", "episode/e-1/review", "true")
        assert podcast.node.json("invocations", "attach", started)["value"]["number"] == 1
    finally:
        for dev in (greeter, podcast):
            dev.process.stop()


PACKAGE_APP = """
import os, sys
from holdfast import Certificate, Context, Interceptor, Service, serve
from .words import WORD

class Loud(Interceptor):
    async def handler(self, ctx, call, proceed):
        return (await proceed()).upper()

shop, PID = Service("shop"), os.getpid()

@shop.handler
async def say(ctx: Context) -> str:
    return f"{WORD} {sys.argv[1]} {PID}"

if __name__ == "__main__":
    serve([shop], interceptors=[Loud()], bind="127.0.0.1:1", certificate=Certificate("missing.pem", "missing.key"))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "words",
    [("shop.app", "--", "--flag"), ("sh", "--", "-c", f"{sys.executable} -m shop.app --flag; true")],
    ids=["module", "command"],
)
def test_the_program_of_production_runs_and_is_replaced(
    app: Path, start: Callable[..., Dev], words: tuple[str, ...]
) -> None:
    (app / "shop").mkdir()
    for name, text in {"__init__": "", "app": PACKAGE_APP, "words": "WORD = 'one'"}.items():
        (app / "shop" / f"{name}.py").write_text(text)
    dev = start(*words)
    dev.expect("serves shop (say)")
    word, flag, first_pid = dev.call().strip('"').split()
    assert (word, flag) == ("ONE", "--FLAG")
    dev.write("shop/words.py", "WORD = 'second'")
    dev.expect("serves shop (say)")
    word, _, second_pid = dev.call().strip('"').split()
    assert word == "SECOND"
    if sys.platform == "linux":
        dev.process.kill()
        eventually(lambda: not any(Path(f"/proc/{pid}/cwd").exists() for pid in (first_pid, second_pid)), "both end")


DEBUGGED_APP = """
from holdfast import Context, Service, serve

shop = Service("shop", inactivity_timeout=4, abort_timeout=1)

@shop.handler
async def say(ctx: Context) -> str:
    word = "one"
    breakpoint()
    return word

serve([shop])
"""


@pytest.mark.slow(15)
def test_the_debugger_has_the_terminal_and_the_node_waits_for_it(app: Path) -> None:
    (app / "app.py").write_text(DEBUGGED_APP)
    keyboard, terminal = pty.openpty()
    dev = Dev(app, "app.py")
    login = "import os, sys; a = sys.argv; os.setsid(); os.dup2(os.open(a[1], os.O_RDWR), 0); os.execv(a[2], a[2:])"
    dev.process.command = [sys.executable, "-c", login, os.ttyname(terminal), *dev.process.command]
    dev.process.environment = {"PYTHONBREAKPOINT": ""}
    mode = termios.tcgetattr(terminal)
    try:
        dev.start()
        dev.expect("app.py serves shop")
        sent = dev.node.done("send", "shop/say")
        dev.expect("(Pdb)")
        os.write(keyboard, b"!import time, tty; time.sleep(8); tty.setcbreak(0); print(word * 2)\n")
        dev.expect("oneone")
        os.write(keyboard, b"continue\n")
        assert dev.node.done("invocations", "attach", sent, "--timeout", "30s") == '"one"'
        assert not re.search("failed|blocked", dev.process.log.read_text())
        dev.write("words.py", "")
        dev.expect("app.py serves shop")
        assert termios.tcgetattr(terminal) == mode
    finally:
        dev.process.stop()
        os.close(keyboard)
        os.close(terminal)


# ---------------------------------------------------------------- startup errors


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("nowhere.py",), "there is no file nowhere.py"),
        (("nowhere",), "'nowhere' is neither a file like app.py nor an attribute"),
        (("app.py:shop", "extra"), "app.py:shop takes no arguments"),
        (("app.py:",), "is neither a file"),
        (("nowhere.py:shop",), "there is no file nowhere.py"),
        (("app.py", "--ephemeral", "--data-dir", "x"), "--ephemeral and --data-dir can't be used together"),
        (("app.py", "--set", "node.partitons=3"), "did you mean node.partitions?"),
        (("app.py", "--port-base", "70000"), "from 0 to 65535"),
        ((), "Missing argument 'APP'"),
    ],
    ids=" ".join,
)
def test_wrong_usage_is_code_2(app: Path, arguments: tuple[str, ...], expected: str) -> None:
    import contextlib

    from click.testing import CliRunner

    from holdfast_cluster.cli.main import cli

    with contextlib.chdir(app):
        result = CliRunner().invoke(cli, ["dev", *arguments], prog_name="holdfast")
    assert result.exit_code == 2, result.output
    assert expected in result.stderr


@pytest.mark.slow
def test_a_taken_port_is_named(app: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        result = script("", "dev", str(app / "app.py"), "--ephemeral", "--port-base", str(port))
    assert result.returncode == 1
    assert f"can't listen on 127.0.0.1:{port} (listen.http_port): address already in use" in result.stderr
    assert "--port-base" in result.stderr


@pytest.mark.slow
def test_a_second_process_on_the_same_data_is_refused(dev: Dev) -> None:
    data = ("--data-dir", str(dev.directory / ".holdfast"))
    result = script("", "dev", str(dev.directory / "app.py"), *data, "--port-base", "0")
    assert result.returncode == 1
    assert "another process uses the data directory" in result.stderr
    assert dev.call() == '"one"'


@pytest.mark.slow
def test_the_app_gets_the_variables_in_the_env_file(app: Path, start: Callable[..., Dev]) -> None:
    (app / ".env").write_text('export SHOP_WORD="hunter2"\nPORT=1\n')
    (app / "words.py").write_text("import os\nWORD = os.environ['SHOP_WORD']\n")
    dev = start()
    dev.expect("shop/say")
    assert "hunter2" in dev.call()
    assert "hunter2" not in dev.process.log.read_text()
