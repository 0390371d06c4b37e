"""The earlier releases are the oracle: a value that one of them accepted is still accepted, and arrives alike."""

import json
import os
import re
import subprocess
import sys
from datetime import date

import pytest

from benchmarks.harness.processes import ROOT
from tests.durations import short_and_long
from tests.system.harness.releases import FIFTH, FOURTH, environment_of

DAY = date(2030, 1, 2)
_WRONG_IN_FIFTH = re.compile(r"\bMessage\(")
"""Both releases could read a subclass of a class without fields as an empty object."""
_WRONG_IN_FOURTH = re.compile(r"\b(Line|Login|Member|Message)\(")
"""Release 0.4 also left strings in the fields of rows."""
_BYTES, _BASE64 = "bytes(b'tea')", "bytes(b'dGVh')"
"""The only bytes that are sent, and their base64 text, which both releases could return in their place."""


def outcomes_of(commit, directory, seed, count):
    command = [sys.executable, "-m", "tests.sdk.values.generated_pairs", str(seed), str(count)]
    environment = os.environ | (environment_of(commit, directory) if commit else {})
    done = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True, timeout=600)
    report = json.loads(done.stdout)
    assert commit is None or commit in report["sdk"]
    return report["outcomes"]


def corrects_bytes(earlier, now):
    """Return whether base64 text has become the bytes that were sent, and the rest is as before or as it was sent."""
    is_wrong = _BYTES in earlier["sent"] and _BASE64 in earlier["arrived"]
    return is_wrong and now["arrived"] in (earlier["arrived"].replace(_BASE64, _BYTES), earlier["sent"])


def is_compatible(fourth, fifth, now):
    """The latest release that accepted the value decides. Its wrong result may be corrected, but not refused."""
    for earlier, wrong in ((fifth, _WRONG_IN_FIFTH), (fourth, _WRONG_IN_FOURTH)):
        if "arrived" in earlier:
            if "arrived" not in now:
                return False
            is_same = now["arrived"] == earlier["arrived"]
            return is_same or bool(wrong.search(earlier["arrived"])) or corrects_bytes(earlier, now)
    return True


@pytest.mark.parametrize(
    ("sent", "before", "now", "is_allowed"),
    [
        pytest.param({DAY: b"tea"}, {DAY: b"dGVh"}, {DAY: b"tea"}, True, id="corrected"),
        pytest.param({DAY: b"tea"}, {str(DAY): b"dGVh"}, {str(DAY): b"tea"}, True, id="the key is still a text"),
        pytest.param({DAY: b"tea"}, {str(DAY): b"dGVh"}, {DAY: b"tea"}, True, id="the key is corrected too"),
        pytest.param({DAY: b"tea"}, {DAY: b"dGVh"}, {str(DAY): b"tea"}, False, id="the key has become a text"),
        pytest.param({DAY: b"tea"}, {DAY: b"dGVh"}, {DAY: b"te"}, False, id="other bytes"),
        pytest.param({DAY: b"tea"}, {DAY: b"dGVh"}, {DAY: "tea"}, False, id="a text for the bytes"),
        pytest.param({DAY: b"tea"}, {DAY: b"dGVh"}, None, False, id="refused"),
        pytest.param({DAY: b"tea"}, {DAY: b"tea"}, {DAY: b"dGVh"}, False, id="right before"),
        pytest.param({DAY: b"tea"}, {DAY: "dGVh"}, {DAY: b"tea"}, False, id="a text before"),
        pytest.param({DAY: b"tea"}, {str(DAY): b"tea"}, {DAY: b"tea"}, False, id="only the key differs"),
        pytest.param({DAY: b"dGVh"}, {DAY: b"dGVh"}, {DAY: b"tea"}, False, id="base64 was sent"),
    ],
)
def test_base64_text_may_only_become_the_bytes_that_were_sent(sent, before, now, is_allowed):
    def shape(mapping):
        """Like that of `generated_pairs`, whose imports are too many for a quick test."""
        [pair] = mapping.items()
        return f"dict({': '.join(f'{type(each).__name__}({each})' for each in pair)})"

    def outcome(value):
        return {"sent": shape(sent)} | ({"error": "refused"} if value is None else {"arrived": shape(value)})

    assert is_compatible(outcome(before), outcome(before), outcome(now)) is is_allowed
    assert is_compatible(outcome(before), outcome(None), outcome(now)) is is_allowed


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
