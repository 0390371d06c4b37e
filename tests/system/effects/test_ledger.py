"""The ledger's rules, on small histories of one step."""

import pytest

from tests.system.effects.ledger import Event, violations

FAULTS = ("died", "cut off", "draining")


def judge(history, **options):
    """Each word is an event and its process, two seconds after the one before."""
    events = []
    for number, word in enumerate(history.split()):
        what, pid = word[:-1].replace("_", " "), int(word[-1])
        step = "" if what in FAULTS else "pay"
        events.append(Event(what, step, pid, at=2.0 * number, until=2.0 * number + 1, **options))
    return [line.partition(":")[0] for line in violations(events)]


@pytest.mark.parametrize(
    ("history", "options"),
    [
        ("reached1 began1 returned1 result1", {}),
        ("began1 raised1 began2 returned2 result2", {"max_attempts": 2}),
        ("began1 died1 began2 returned2 result2", {}),
        ("began1 returned1 cut_off1 began2 returned2 result2", {}),
        ("began1 cut_off0 began1 returned1 result1", {}),
        ("began1 began1 failure1", {"timeout": 1.0, "max_attempts": 2}),
        ("began1 died1 unknown2", {"at_most_once": True}),
        ("reached1 died1 unknown2", {"at_most_once": True}),
        ("reached1 died1 failure2", {"max_attempts": 1}),
        ("began1 draining1 returned1 result2", {}),
    ],
)
def test_a_history_that_the_faults_explain_is_accepted(history, options):
    assert judge(history, **options) == []


@pytest.mark.parametrize(
    ("history", "options", "rule"),
    [
        ("began1 died1 began2", {"at_most_once": True}, "at-most-once step began twice"),
        ("began1 died2 began2", {}, "began again"),
        ("cut_off1 began1 returned1 began2", {}, "began again"),
        ("began1 began2 died1", {}, "began again"),
        ("began1 raised1 began1 raised1 failure1", {"max_attempts": 1}, "more often than max_attempts"),
        ("draining1 reached1 began1 returned1", {}, "draining process"),
        ("draining1 began1 returned1", {"at_most_once": True}, "draining process"),
        ("began1 raised1 result1", {}, "that no step returned"),
        ("began1 raised1 failure1 began1", {}, "after its failure"),
        ("began1 returned1 unknown1", {}, "ran undisturbed"),
        ("reached1 died1 failure2", {"max_attempts": 2}, "failed although it never began"),
        ("reached1 failure1", {"max_attempts": 1}, "failed although it never began"),
        ("reached1 draining1 unknown2", {}, "never began is unknown"),
    ],
)
def test_each_rule_can_be_broken(history, options, rule):
    (found,) = judge(history, **options)
    assert rule in found


def test_the_end_of_a_thread_that_has_timed_out_is_not_taken_for_the_end_of_its_retry():
    history = [("began", 0, 1), ("began", 1.4, 2), ("returned", 1.5, 1), ("returned", 2.9, 2), ("began", 3, 3)]
    assert violations([Event(what, "pay", 1, at, execution=number, timeout=0.5) for what, at, number in history]) == []
