"""The CPU report charges each test file for its own work and for that of its processes."""

import subprocess
import sys

import pytest

from tests.repository.sources import ROOT

COMPUTE = "import time\nend = time.process_time() + 0.5\nwhile time.process_time() < end: pass\n"
BODIES = {
    "test_computes.py": "exec(COMPUTE)",
    "test_ends_a_process.py": "run([executable, '-c', COMPUTE])",
    "test_leaves_a_process.py": "global child; "
    "child = Popen([executable, '-uc', COMPUTE + 'print(); open(0).read()'], stdin=PIPE, stdout=PIPE); "
    "child.stdout.readline()",
    "test_sleeps.py": "sleep(0.5)",
}
HEAD = f"from subprocess import *\nfrom sys import executable\nfrom time import sleep\nCOMPUTE = {COMPUTE!r}\n"


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="running processes are found in /proc")
def test_each_file_is_charged_for_its_work_and_not_for_its_waits(tmp_path):
    (tmp_path / "pytest.ini").touch()
    for name, body in BODIES.items():
        (tmp_path / name).write_text(f"{HEAD}def test_it(): {body}\ndef test_nothing(): pass")
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    options = ["-p", "xdist", "-n", "1", "-p", "tests.cpu_usage", "--cpu-report=new/cpu.txt"]
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, env=environment, check=True, timeout=100)
    rows = map(str.split, (tmp_path / "new/cpu.txt").read_text().splitlines())
    has_worked = {file: float(seconds) >= 0.4 for seconds, _, file in rows}
    assert has_worked == {file: file != "test_sleeps.py" for file in BODIES}
