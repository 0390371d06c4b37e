"""One script through its life: it crashes, has a bug, is fixed, is edited, and runs again once its key has expired."""

import re
import signal
import subprocess
import sys

import pytest

SCRIPT = """
import os
from holdfast import Context, Embedded, RetryPolicy, Service

reports = Service("reports")

def count_orders(month: int) -> int:
    print(month)
    {fault}
    return month * 10

@reports.handler(retry=RetryPolicy(initial_interval=0.01, max_attempts=3))
async def yearly(ctx: Context) -> int:
    {first}
    return sum([await ctx.run(count_orders, month) for month in {months}])

with Embedded([reports], "data") as client:
    {repair}
    print("total", client.call(yearly, idempotency_key="2030", timeout=None))
"""
# Python imports this in the node's process too.
NEXT_MONTH = """
import time
now, now_ns = time.time, time.time_ns
time.time, time.time_ns = lambda: now() + 2_700_000, lambda: now_ns() + 2_700_000 * 10**9
"""


@pytest.mark.slow(20)
@pytest.mark.long
def test_a_script_through_its_life(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)

    def run(*, fault="", first="", months=(1, 2, 3, 4), repair=""):
        (tmp_path / "job.py").write_text(SCRIPT.format(fault=fault, first=first, months=months, repair=repair))
        command = [sys.executable, "-u", "job.py"]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
        assert not re.search(r"deploy|`holdfast |operator", ended.stderr)
        return (ended.returncode, " ".join(ended.stdout.split())), ended.stderr

    outcome, said = run(fault="if month == 2: os.kill(os.getpid(), 9)")
    assert outcome == (-signal.SIGKILL, "1 2")

    outcome, said = run(fault="if month == 3: {}[month]")
    assert outcome == (1, "2 3 3 3"), said
    assert len(re.findall(r"tried again in [\d.]+ s.*max_attempts", said)) == 2
    assert re.search(r"OriginalError.*in count_orders.*InvocationPaused.*KeyError: 3\n$", said, re.DOTALL)

    outcome, said = run(first="await ctx.sleep(1)")
    assert outcome == (1, ""), said
    assert "does not match the journal" in said
    assert "tried again" not in said

    outcome, said = run(fault="if month == 4: return (each for each in ())", months=(1, 2, 5, 4))
    assert outcome == (1, "5 4"), said
    assert "other arguments" not in said, "the step for month 3 had no result"
    assert "did not run now" not in said

    outcome, said = run(months=(1, 2, 5, 4))
    assert outcome == (1, ""), said
    advice = re.search(r"stored error .* ended at \d{4}-.*`(client\.reset.*)`", said.splitlines()[-1])[1]

    outcome, said = run(months=(7, 8, 5, 4), repair=advice)
    assert outcome == (1, ""), said
    assert re.search(r"count_orders.*job\.py.*other arguments", said, re.DOTALL)

    assert run(months=(1, 2, 5, 4)) == ((0, "4 total 120"), "")

    outcome, said = run(months=(7, 8))
    assert outcome == (0, "total 120"), said
    assert re.search(r"stored result .* new idempotency_key", said)

    (tmp_path / "clock").mkdir()
    (tmp_path / "clock" / "sitecustomize.py").write_text(NEXT_MONTH)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "clock"), prepend=":")
    assert run(months=(7, 8)) == ((0, "7 8 total 150"), "")
