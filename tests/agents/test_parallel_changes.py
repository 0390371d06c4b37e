"""Tests that the changes of interleaved steps to the same values are committed and undone one step at a time."""

import copy
import random
from collections import Counter

import pytest

from holdfast.agents._recording.values import decode, encode
from holdfast.agents._shared_data.changes import apply_changes
from holdfast.agents._shared_data.working_copy import WorkingCopy

SEEDS = 300


class Run:
    """Drives a working copy as steps and their handler do. A step is any name."""

    def __init__(self, deps):
        self.deps, self.start, self.journal = deps, copy.deepcopy(deps), []
        self.copy = WorkingCopy(deps, [deps], ())

    def change(self, step, function):
        function(self.copy.value)
        self.copy.note(lambda: [step])

    def succeed(self, step):
        self.journal.append(encode(self.copy.commit(step)))
        apply_changes(self.deps, decode(self.journal[-1]), "deps", step)

    def replayed(self):
        deps = copy.deepcopy(self.start)
        for record in self.journal:
            apply_changes(deps, decode(record), "deps", "tool")
        return deps


def start():
    lines = [{"n": 0}, {"n": 1}]
    return {"xs": ["tea", "milk", "jam"], "counts": [0, 0, 1], "text": "", "pair": (), "by": {}, "lines": lines}


def add(deps, key, value):
    deps[key] += value


ANY_EDITS = [
    lambda deps, n: deps["xs"].append(str(n)),
    lambda deps, n: deps["xs"].insert(n % 3, "tea"),
    lambda deps, n: deps["xs"] and deps["xs"].pop(n % len(deps["xs"])),
    lambda deps, n: deps["xs"] and deps["xs"].__setitem__(n % len(deps["xs"]), str(n)),
    lambda deps, n: deps["xs"].sort(),
    lambda deps, n: deps["xs"].reverse(),
    lambda deps, n: deps["xs"].clear(),
    lambda deps, n: deps.update(xs=[*deps["xs"], str(n)]),
    lambda deps, n: deps.update(xs=deps["xs"][1:]),
    lambda deps, n: deps.update(xs=[str(n)]),
    lambda deps, n: add(deps["counts"], n % 3, n % 5 - 2),
    lambda deps, n: add(deps, "text", str(n)),
    lambda deps, n: deps.update(text=str(n)),
    lambda deps, n: add(deps, "pair", ([n],)),
    lambda deps, n: deps["pair"] and deps["pair"][-1].append(n),
    lambda deps, n: deps["by"].setdefault(n % 3, []).append(n),
    lambda deps, n: deps["by"].pop(n % 3, None),
    lambda deps, n: deps["by"].update({n % 3: deps["by"].pop((n + 1) % 3, [])}),
    lambda deps, n: deps["lines"].insert(n % 3, {"n": n}),
    lambda deps, n: deps["lines"] and deps["lines"].pop(0),
    lambda deps, n: deps["lines"] and add(deps["lines"][n % len(deps["lines"])], "n", 1),
    lambda deps, n: deps["lines"].sort(key=lambda line: -line["n"]),
    lambda deps, n: deps.update(lines=[line for line in deps["lines"] if line["n"] != n % 3]),
]
SEPARABLE_EDITS = [  # In any order, they give the same items. Each `n` is used once.
    lambda deps, n: deps["xs"].append(str(n)),
    lambda deps, n: deps["xs"].insert(0, str(n)),
    lambda deps, n: (deps["xs"].append(str(n)), deps["xs"].sort()),
    lambda deps, n: deps["xs"].remove(f"old {n}"),
    lambda deps, n: add(deps["counts"], n % 3, 1),
    lambda deps, n: deps["by"].setdefault(f"key {n}", []).append(n),
    lambda deps, n: deps["lines"].reverse(),
    lambda deps, n: deps["lines"].insert(0, {"n": -n}),
    lambda deps, n: add(next(line for line in deps["lines"] if "kept" in line), "n", 1),
]


def items(deps):
    """Return what is left of the data without the order in which steps have appended."""
    lists = {"xs": deps["xs"], "text": deps["text"].split(), "lines": deps["lines"]} | deps["by"]
    lists["pair"] = [sorted(each) for each in deps["pair"]]
    return deps["counts"], {key: Counter(map(str, each)) for key, each in lists.items() if each}


def interleave(rng, run, edits, failures):
    """Run three steps to their success. Yield the edits of those that have succeeded whenever one does."""
    numbers = iter(range(12))
    plans = {step: [(rng.choice(edits), next(numbers)) for _ in range(rng.randint(1, 4))] for step in "abc"}
    done, succeeded = dict.fromkeys(plans, 0), []
    while done:
        step = rng.choice(list(done))
        if failures and rng.random() < 0.2:
            failures -= 1
            run.copy.discard(step)
            done[step] = 0
        elif done[step] < len(plans[step]):
            edit, number = plans[step][done[step]]
            run.change(step, lambda deps, edit=edit, number=number: edit(deps, number))
            done[step] += 1
        else:
            run.succeed(step)
            del done[step]
            yield (succeeded := succeeded + plans[step])


@pytest.mark.parametrize("failures", [0, 3])
def test_the_handler_and_a_replay_end_with_what_the_steps_saw_last(failures):
    for seed in range(SEEDS):
        run = Run(start())
        list(interleave(random.Random(seed), run, ANY_EDITS, failures))
        assert items(run.deps) == items(run.copy.value), seed
        assert (run.deps["text"], list(run.deps["by"])) == (run.copy.value["text"], list(run.copy.value["by"])), seed
        assert repr(run.replayed()) == repr(run.deps), seed


def test_the_records_so_far_have_each_change_of_the_steps_that_succeeded_once_and_no_other():
    for seed in range(SEEDS):
        run = Run(start() | {"xs": [f"old {n}" for n in range(13)], "lines": [{"n": 0, "kept": True}, {"n": 1}]})
        for succeeded in interleave(random.Random(seed), run, SEPARABLE_EDITS, failures=3):
            plain = copy.deepcopy(run.start)
            for edit, number in succeeded:
                edit(plain, number)
            assert items(run.deps) == items(run.replayed()) == items(plain), seed
        assert items(run.copy.value) == items(plain), seed


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize(
    ("slow", "quick", "recorded", "plain", "retried"),
    [
        (lambda xs: xs.remove("b"), lambda xs: xs.append("x"), "bdfx", "dfx", "dfx"),
        (lambda xs: xs.append("x"), lambda xs: xs.remove("b"), "df", "dfx", "dfx"),
        (lambda xs: xs.append("f"), lambda xs: xs.remove("f"), "bd", "bdf", "bdf"),
        (lambda xs: xs.pop(0), lambda xs: xs.pop(0), "bf", "f", "f"),
        (lambda xs: xs.insert(0, "x"), lambda xs: xs.insert(0, "y"), "ybdf", "yxbdf", "xybdf"),
        (lambda xs: xs.pop(0), lambda xs: xs.insert(0, "y"), "ybdf", "ydf", "bdf"),
        (lambda xs: xs.pop(0), lambda xs: xs.__setitem__(0, "y"), "byf", "yf", "yf"),
        (lambda xs: xs.append("x"), lambda xs: xs.reverse(), "fdb", "xfdb", "fdbx"),
        (lambda xs: (xs.append("e"), xs.sort()), lambda xs: (xs.append("a"), xs.sort()), "abdf", "abdef", "abdef"),
    ],
)
def test_a_list_has_the_items_and_the_order_of_the_steps_that_succeeded(slow, quick, recorded, plain, retried, fails):
    run = Run(list("bdf"))
    run.change("slow", slow)
    run.change("quick", quick)
    run.succeed("quick")
    assert run.deps == list(recorded)
    if fails:
        assert not run.copy.discard("slow")
        assert run.copy.value == list(recorded)
        run.change("slow", slow)
    run.succeed("slow")
    assert run.deps == run.replayed() == run.copy.value == list(retried if fails else plain)


def test_numbers_that_two_steps_swap_are_not_taken_for_sums():
    run = Run([5, 2])
    run.change("slow", list.reverse)
    run.change("quick", list.reverse)
    run.succeed("quick")
    run.copy.discard("slow")
    assert run.deps == run.copy.value == [5, 2]


@pytest.mark.parametrize("value", ["ab", ["a", "b"], ("a", "b")])
def test_a_value_that_begins_like_that_of_a_failed_step_stays_whole(value):
    run = Run({"status": value[:0]})
    run.change("slow", lambda deps: deps.update(status=value[:1]))
    run.change("quick", lambda deps: deps.update(status=value[:]))
    run.succeed("quick")
    run.copy.discard("slow")
    assert run.deps == run.replayed() == {"status": value}


def test_parallel_appends_spare_what_the_handler_appends():
    run = Run([])
    run.change("slow", lambda log: log.append("slow"))
    run.change("quick", lambda log: log.append("quick"))
    run.succeed("quick")
    run.deps.append("hook")
    run.succeed("slow")
    assert run.deps == ["quick", "hook", "slow"]


@pytest.mark.parametrize("ends_first", ["creator", "other"])
def test_a_new_container_is_recorded_without_the_items_of_a_step_that_fails(ends_first):
    run = Run({})
    run.change("creator", lambda deps: deps.setdefault("ada", []).append("tea"))
    run.change("other", lambda deps: deps.setdefault("ada", []).append("milk"))
    if ends_first == "other":
        assert not run.copy.discard("other")
    run.succeed("creator")
    assert run.replayed() == {"ada": ["tea"]}
    assert not run.copy.discard("other")
    run.change("other", lambda deps: deps.setdefault("ada", []).append("milk"))
    run.succeed("other")
    assert run.deps == run.replayed() == {"ada": ["tea", "milk"]}


@pytest.mark.parametrize("ends_first", ["slow", "quick"])
@pytest.mark.parametrize(
    ("slow", "quick", "expected"),
    [
        (lambda deps: deps.update(a=["x"]), lambda deps: deps["a"].append("y"), ["x", "y"]),
        (lambda deps: deps.update(a="x"), lambda deps: deps.update(a=deps["a"] + "y"), "xy"),
    ],
)
def test_a_change_that_cannot_be_told_from_that_of_a_failed_step_stays_and_is_reported(
    slow, quick, expected, ends_first
):
    run = Run({"a": "old"})
    run.change("slow", slow)
    run.change("quick", quick)
    if ends_first == "quick":
        run.succeed("quick")
    assert run.copy.discard("slow")
    run.succeed("quick")
    assert run.deps == run.replayed() == run.copy.value == {"a": expected}
