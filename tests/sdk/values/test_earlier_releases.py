"""The earlier releases are the oracle: a value that one of them accepted is still accepted, and arrives alike."""

import json
import os
import re
import subprocess
import sys

import pytest

from benchmarks.harness.processes import ROOT
from tests.durations import short_and_long
from tests.system.harness.releases import FIFTH, FOURTH, environment_of

_WRONG_IN_FIFTH = re.compile(r"\bMessage\(")
"""Both releases could read a subclass of a class without fields as an empty object."""
_WRONG_IN_FOURTH = re.compile(r"\b(Line|Login|Member|Message)\(")
"""Release 0.4 also left strings in the fields of rows."""


def outcomes_of(commit, directory, seed, count):
    command = [sys.executable, "-m", "tests.sdk.values.generated_pairs", str(seed), str(count)]
    environment = os.environ | (environment_of(commit, directory) if commit else {})
    done = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True, timeout=600)
    report = json.loads(done.stdout)
    assert commit is None or commit in report["sdk"]
    return report["outcomes"]


def is_compatible(fourth, fifth, now):
    """The latest release that accepted the value decides. Its wrong result may be corrected, but not refused."""
    for earlier, wrong in ((fifth, _WRONG_IN_FIFTH), (fourth, _WRONG_IN_FOURTH)):
        if "arrived" in earlier:
            return "arrived" in now and (now["arrived"] == earlier["arrived"] or bool(wrong.search(earlier["arrived"])))
    return True


@pytest.mark.slow(20)
@pytest.mark.needs("git history")
@pytest.mark.timeout(1_800)
@short_and_long("count", 150, 2_000)
def test_what_an_earlier_release_accepted_still_arrives(count, seed, tmp_path):
    cases = list(zip(*(outcomes_of(each, tmp_path, seed, count) for each in (FOURTH, FIFTH, None)), strict=True))
    assert all(fourth["sent"] == fifth["sent"] == now["sent"] for fourth, fifth, now in cases)
    assert sum("arrived" in fourth and "arrived" in fifth for fourth, fifth, _ in cases) > count / 2
    assert any("arrived" in fourth and "error" in fifth for fourth, fifth, _ in cases)
    broken = [case for case in cases if not is_compatible(*case)]
    assert not broken, f"{len(broken)} of {len(cases)} differ: {json.dumps(broken[:5], indent=1)}"
