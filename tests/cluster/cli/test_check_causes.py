"""`holdfast invocations check` lists every incompatible invocation, and explains each cause once."""

import re

from holdfast_cluster.cli.invocations.check_causes import Incompatible, causes_of, paragraphs_of
from tests.cluster.cli.test_replay import APP, waiting
from tests.cluster.cli.three_outputs import three_outputs

CHANGED = """
from holdfast import ObjectContext, VirtualObject, serve

desk = VirtualObject("desk")


@desk.handler
async def wait(ctx: ObjectContext, what: str) -> str:
    if ctx.key.endswith("-odd"):
        raise LookupError(f"no desk {ctx.key}")
    if ctx.key.endswith("-other"):
        ctx.clear("note")
    ctx.clear(f"note-{ctx.key}")
    return await ctx.awakeable(str)


serve([desk])
"""


def test_keys_and_values_do_not_split_a_cause_but_lines_and_errors_do(real, key, tmp_path):
    common = {waiting(real, f"{key}-{number}") for number in range(5)}
    odd = {waiting(real, f"{key}-{number}-odd") for number in range(2)}
    other = waiting(real, f"{key}-other")
    (changed := tmp_path / "changed.py").write_text(CHANGED)
    filters = "--where", f"target_service_key LIKE '{key}-%'"
    text, document = three_outputs(real, "invocations", "check", str(changed), *filters, code=1)
    fitting = real.done("invocations", "check", APP, *filters)
    real.done("invocations", "kill", *odd, *common, other)

    causes = [common, odd, {other}]
    assert [set(each["ids"]) for each in document["causes"]] == causes
    assert [set(re.findall(rf"(?m)^(inv_\w+): cause {number}$", text)) for number in (1, 2, 3)] == causes
    assert (text.count("does not match the journal"), text.count("LookupError: no desk")) == (2, 1)
    assert "0 compatible, 8 incompatible, 0 belong to other apps" in text
    assert (document["compatible"], document["incompatible"], len(document["checked"])) == (0, 8, 8)
    assert fitting == "8 compatible, 0 incompatible, 0 belong to other apps"


def test_without_the_apps_causes_only_equal_messages_are_grouped():
    found = [Incompatible(f"inv_{number}", "a/b", "", message) for number, message in enumerate(("x 1", "x 2", "x 2"))]
    assert causes_of(found) == [found[1:], found[:1]]


def test_two_handlers_share_no_cause():
    assert len(causes_of([Incompatible("inv_1", handler, "KeyError", "") for handler in ("a/b", "a/c")])) == 2


def test_a_message_can_not_control_the_terminal_or_pose_as_a_cause():
    _, paragraph = paragraphs_of([[Incompatible("inv_1", "a/b", "", "\x1b[2J\n\ncause 2: 9 invocations")]])
    assert "\x1b" not in paragraph
    assert "\ncause 2" not in paragraph
