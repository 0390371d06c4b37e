"""Troubles are grouped by cause, and their commands select no more than that."""

import re
import shlex
from collections import Counter

import pytest

from holdfast_cluster.core.troubles.announcer import LINE_CHARACTERS_MAX, _begin_line
from holdfast_cluster.core.troubles.causes import CAUSES_MAX, most_common
from holdfast_cluster.core.troubles.kinds import describe
from holdfast_cluster.core.troubles.listing import listed
from holdfast_cluster.node.metrics_readings import of_troubles
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.model.telemetry.counts import FailureCause
from holdfast_partition_processor.model.telemetry.step_families import within_limit
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.notation.remedy import as_command

NO_DEPLOYMENTS = Catalog.of(())
HELD = pb.Trouble.BY_OPERATOR


def paused(code=None, step=None, handler="pay", **fields):
    cause = {"failure_code": code, "failed_step": step}
    return pb.Trouble(kind="PAUSED", service="shop", handler=handler, invocations=1, since_ms=1, **cause, **fields)


@pytest.mark.parametrize(
    ("causes", "expected"),
    [
        ([(500, "a"), (500, "a"), (500, ""), (570, "a")], [(2, 2), (1, 2), (1, 2)]),
        ([(500, "a"), (500, None), (570, "a")], [(2, 1), (1, 2)]),
        ([(500, f"{number} packs") for number in range(CAUSES_MAX + 1)], [(CAUSES_MAX + 1, 1)]),
        ([(500, "a"), (None, None)], [(2, 0)]),
    ],
    ids=["apart", "a step that can't be named", "many steps", "a report without a code"],
)
def test_each_count_has_a_selection_of_its_own(causes, expected):
    *by_error, held = troubles = listed(
        [*(paused(*each) for each in causes), paused(circumstance=HELD)], NO_DEPLOYMENTS
    )
    assert [(each.invocations, as_command(each.repair).count(" = ")) for each in by_error] == expected
    assert (held.invocations, held.HasField("repair")) == (1, False)
    assert len(list(of_troubles(lambda: troubles))) == 1


@pytest.mark.parametrize("name", ["it's", "$(reboot)", "`id`", 'a"b', "a\nb", "a  b", "a!", "5%"])
def test_a_character_that_a_shell_or_a_message_would_change_stays_out_of_commands(name):
    command = as_command(describe(paused(500, name)).repair)
    pattern = re.search("failed_step LIKE '(.*)'", command)[1]
    assert name not in command
    assert re.fullmatch(re.escape(pattern).replace("_", "."), name, re.DOTALL)
    condition = f"name = '{name}'"
    remedy = pb.Remedy(action="RESUME", filter=pb.JobFilter(where=[condition]))
    assert shlex.split(as_command(remedy))[-1] == condition


@pytest.mark.parametrize("kind", ["PAUSED", "FAILING", "MOSTLY_FAILING"])
@pytest.mark.parametrize("step", [None, "<lambda>"])
def test_the_webhook_has_nothing_to_escape_in_a_command(kind, step):
    assert not set("<>&") & set(as_command(describe(pb.Trouble(kind=kind, failed_step=step)).repair))


@pytest.mark.parametrize("name", ["charge {}", "charge-{}", "charge_{}", "pay/take: charge o{}", "[502] charge: {}"])
def test_names_with_ids_are_one_cause_apart_from_other_steps(name):
    steps = [within_limit(name.format(number), known=number, limit=10) for number in range(15)]
    other = name.replace("charge", "fraud").format(1)
    main, members = most_common(Counter(FailureCause(500, step) for step in (*steps, other)))
    assert {each.step for each in members} == set(steps)
    troubles = listed([paused(500, step) for step in (*steps, other)], NO_DEPLOYMENTS)
    assert [(each.failed_step, each.invocations) for each in troubles] == [(main.step, 15), (other, 1)]
    pattern = re.search("LIKE '(.*)%'", as_command(troubles[0].repair))[1]
    assert (name.format(99).startswith(pattern), other.startswith(pattern)) == (True, False)


def test_stray_failures_in_many_steps_do_not_join_the_main_cause():
    main, strays = FailureCause(500, "charge"), [FailureCause(500, step) for step in (*"abcdef", None)]
    assert most_common(Counter([main] * 10 + strays)) == (main, [main])


def test_a_long_announcement_has_the_whole_command_or_none_of_it():
    for length in range(1, LINE_CHARACTERS_MAX, 20):
        trouble = describe(paused(500, "a", handler="h" * length))
        line = _begin_line(trouble)
        assert f"`{as_command(trouble.repair)}`" in line or "resume" not in line
