"""A waiting call reports failed attempts and pauses, and failures are stored with their tracebacks."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast_cluster.cli.common.waiting import user_code_location
from tests.cluster.real_node import RealNode
from tests.waiting import eventually

HOLDFAST = str(Path(sys.executable).with_name("holdfast"))


@pytest.mark.parametrize("how", [(), ("--stream",)])
def test_a_waiting_call_reports_failed_attempts_and_a_pause(real: RealNode, how: tuple[str, ...]) -> None:
    environment = {**os.environ, "HOLDFAST_ADDRESS": real.address}
    command = [HOLDFAST, "call", "greeter/give_up", '"no\\u001b[2J change"', *how]
    with subprocess.Popen(command, stderr=subprocess.PIPE, env=environment, text=True) as waiting:
        assert waiting.stderr is not None
        first, second, third = (waiting.stderr.readline() for _ in range(3))
        assert first.startswith("attempt 1 failed: ValueError: no")
        assert "\x1b" not in first
        assert re.match(r"attempt 2 failed: ValueError: .* \(app.py:\d+, in give_up\)", second)
        found = re.match(r"(inv_\w+) is paused; .*`holdfast invocations resume", third)
        assert found, third
        real.done("invocations", "kill", found[1], "--yes")
        assert waiting.wait(20) == 1


def test_failures_are_shown_with_the_line_that_raised_them(real: RealNode) -> None:
    paused = real.done("send", "greeter/give_up", '"broken"')
    eventually(lambda: "paused" in real.done("invocations", "describe", paused), "it is paused")
    final = real.done("send", "greeter/refuse", '"closed"')
    eventually(lambda: "failed with 418" in real.done("invocations", "describe", final), "it has failed")
    for invocation, line in ((paused, "raise ValueError(why)"), (final, "raise TerminalError(why, code=418")):
        shown = real.done("invocations", "describe", invocation)
        assert "Traceback (most recent call last)" in shown
        assert line in shown
    result = real.cli("call", "greeter/refuse", '"closed"')
    assert "Traceback" not in result.err + result.out, "callers must not see the code"
    real.done("invocations", "kill", paused, "--yes")


def test_the_location_of_a_failure_is_in_the_users_own_code() -> None:
    trace = """Traceback (most recent call last):
  File "/usr/lib/python3.12/asyncio/tasks.py", line 1, in run
  File "/srv/holdfast/shop.py", line 12, in charge
  File "/srv/.venv/lib/python3.12/site-packages/httpx/_client.py", line 9, in send
"""
    assert user_code_location(trace) == "shop.py:12, in charge"
    assert user_code_location("") == ""


@pytest.mark.discards_work
def test_an_app_registers_itself_again_after_its_code_changes(real: RealNode, tmp_path: Path) -> None:
    source = (
        "from holdfast import *\ns = Service('itself')\n"
        "@s.handler\nasync def {handler}(ctx: Context) -> str: return 'hi'\n"
    )
    program = tmp_path / "app.py"
    socket = real.directory / "self.sock"
    for handler in ("first", "second"):
        program.write_text(source.format(handler=handler) + f"serve([s], register={real.address!r})\n")
        app = real.app(socket, str(program))
        try:
            eventually(lambda: real.cli("call", f"itself/{handler}").out.strip() == '"hi"', "it is called")  # noqa: B023
        finally:
            app.stop()
    assert real.cli("call", "itself/first").code == 3
