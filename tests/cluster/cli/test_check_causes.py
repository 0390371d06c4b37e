"""On a terminal, `holdfast invocations check` prints each cause once. Pipes and JSON get each invocation."""

import pytest

from holdfast_cluster.cli.invocations.check_causes import Incompatible, causes_of, paragraphs_of
from holdfast_proto.notation.text import marked_lines
from tests.cluster.cli.test_replay import APP, waiting

CHANGED = """
from holdfast import ObjectContext, VirtualObject, serve

desk = VirtualObject("desk")


@desk.handler
async def wait(ctx: ObjectContext, what: str) -> str:
    if ctx.key.endswith("-odd"):
        raise LookupError(f"no desk {ctx.key}")
    ctx.clear(f"note-{ctx.key}")
    return await ctx.awakeable(str)


serve([desk])
"""


def test_only_a_terminal_gets_each_cause_once(real, key, tmp_path, monkeypatch):
    odd, ids = waiting(real, f"{key}-odd"), [waiting(real, f"{key}-{number}") for number in range(5)]
    (changed := tmp_path / "changed.py").write_text(CHANGED)
    filters = "--where", f"target_service_key LIKE '{key}-%'"
    check = "invocations", "check", str(changed), *filters
    piped, piped_json = real.cli(*check), real.cli(*check, "--json")
    with monkeypatch.context() as terminal:
        terminal.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True)
        shown, shown_json = real.cli(*check), real.cli(*check, "--json")
        fitting = real.done("invocations", "check", APP, *filters)
    real.done("invocations", "kill", odd, *ids)

    summary, checked = "0 compatible, 6 incompatible, 0 belong to other apps\n", piped_json.json["checked"]
    assert piped.out == "".join(marked_lines(f"{each['id']}: {each['message']}") + "\n\n" for each in checked) + summary
    assert {tuple(each) for each in checked} == {("id", "end", "message")}
    assert shown_json == piped_json
    assert (shown.code, shown.err) == (1, piped.err)
    common, rare, hint, last = shown.out.split("\n\n")
    assert common.startswith("5 invocations: ")
    assert (sum(each in common for each in ids), "and 2 more" in common) == (3, True)
    assert (rare.startswith(f"1 invocation: {odd}"), "LookupError" in rare) == (True, True)
    assert ("--json" in hint, last) == (True, summary)
    assert fitting == "6 compatible, 0 incompatible, 0 belong to other apps"


def mismatch(key, *, command=1, recorded="call stock/{key}/reserve", line=12, values=""):
    """Return an invocation with a message like those of the SDK."""
    name = f"inv_1{key.encode().hex()}"
    lines = (
        f"The code does not match the journal of {name} at command {command}.",
        f"  recorded: {recorded.format(key=key)}  (app.py:{line})",
        '  now:      run "check"  (app.py:12)',
        *([f"  {values}"] if values else []),
        "Serve the new code as a new deployment.",
    )
    return Incompatible(name, key, "\n".join(lines))


def sizes(*invocations):
    return [len(cause) for cause in causes_of(invocations)]


@pytest.mark.parametrize("keys", [("1", "2", "12"), ("a", "b", "new"), ("a.b", "(", "x y"), ("r", "e", "é")])
def test_a_key_that_also_occurs_by_chance_does_not_split_a_cause(keys):
    assert sizes(*map(mismatch, keys)) == [3]


def test_positions_and_values_do_not_split_a_cause():
    first = mismatch("x", command=3, values="parameter: recorded 700, now 7")
    assert sizes(first, mismatch("y", command=40, values="parameter: recorded 900, now 9")) == [2]


@pytest.mark.parametrize("other", [{"recorded": "sleep"}, {"line": 30}, {"values": "key: recorded a, now b"}])
def test_another_operation_place_or_field_is_another_cause(other):
    assert sizes(mismatch("x", **other), mismatch("y"), mismatch("z")) == [2, 1]


def test_a_message_can_not_control_the_terminal_or_pose_as_a_cause():
    [paragraph] = paragraphs_of([Incompatible("inv_1", "", "\x1b[2J\n\n9 invocations")])
    assert "\x1b" not in paragraph
    assert "\n9 invocations" not in paragraph
