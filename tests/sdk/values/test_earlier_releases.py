"""The previous release is the oracle: a value that it accepted arrives alike, unless that release converted it."""

import json
import os
import re
import subprocess
import sys

import pytest

from benchmarks.harness.processes import ROOT
from tests.durations import short_and_long
from tests.system.harness.releases import PREVIOUS, environment_of


def outcomes_of(commit, directory, seed, count):
    command = [sys.executable, "-m", "tests.sdk.values.generated_pairs", str(seed), str(count)]
    environment = os.environ | (environment_of(commit, directory) if commit else {})
    done = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True, timeout=600)
    report = json.loads(done.stdout)
    assert commit is None or commit in report["sdk"]
    return report["outcomes"]


def without_keys(text):
    return re.sub(r"\w+\([^()]*\): ", "", text)


def is_as_good(before, now):
    """A converted value may now keep its keys or all its classes, or pause its run."""
    if now.get("arrived") in (
        before["arrived"],
        before["sent"],
        re.sub("OrderedDict|defaultdict", "dict", before["sent"]),
    ):
        return True
    if before["arrived"] == before["sent"]:
        return False
    if "was not loaded when the row was stored" in str(now):  # The row has arrived, and showing it reads that column.
        return True
    if "Struct()" in before["arrived"]:  # That release took a class that no module holds for msgspec's empty base.
        return "Struct()" not in now.get("arrived", "")
    if "arrived" not in now:
        return now["place"] != "step" and re.search("not arrive unchanged|can't be stored", str(now))
    return without_keys(now["arrived"]) == without_keys(before["arrived"])


@pytest.mark.slow(20)
@pytest.mark.needs("git history")
@pytest.mark.timeout(1_800)
@short_and_long("count", 150, 2_000)
def test_what_the_previous_release_accepted_still_arrives(count, seed, tmp_path):
    cases = list(zip(*(outcomes_of(each, tmp_path, seed, count) for each in (PREVIOUS, None)), strict=True))
    assert all(before["sent"] == now["sent"] for before, now in cases)
    accepted = [(before, now) for before, now in cases if "arrived" in before]
    assert len(accepted) > len(cases) / 2
    broken = [(before, now) for before, now in accepted if not is_as_good(before, now)]
    assert not broken, f"{len(broken)} of {len(cases)} differ: {json.dumps(broken[:5], indent=1)}"
