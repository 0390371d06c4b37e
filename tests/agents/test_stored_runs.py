"""Open turns and runs of agents outlive a change of the release, and repeat no model call and no tool call."""

import json
from datetime import timedelta

import pytest

from holdfast._handler.journal.rules import CURRENT_RULES
from tests.agents.stored.work import AgentHost, serving
from tests.stored_data.agents import PARTS, begin
from tests.stored_data.archives import unpack
from tests.stored_data.contents import IDS
from tests.stored_data.host import RECORDED_AT
from tests.stored_data.sdk_releases import RULES, archive_of
from tests.system.harness.releases import PREVIOUS, code_of

pytestmark = pytest.mark.slow(40)


def finish(host, parts, rules, ids):
    with serving(host, parts, rules, ids) as work:
        for part in parts:
            part.finish(work)


@pytest.mark.parametrize("version", PARTS)
@pytest.mark.sampled(4)
def test_the_work_of_a_killed_node_is_finished(version, tmp_path):
    unpack(archive_of(f"agents-{version}"), tmp_path)
    with AgentHost(tmp_path, RECORDED_AT + timedelta(minutes=30)) as host:
        finish(host, PARTS[version], RULES[version], json.loads((tmp_path / IDS).read_text()))


@pytest.mark.long
@pytest.mark.needs("git history")
def test_the_previous_release_finishes_what_this_one_began_before_the_upgrade_was_finished(tmp_path):
    parts, rules = [*PARTS.values()][-1], CURRENT_RULES - 1
    with AgentHost(tmp_path, RECORDED_AT) as host:
        host.node_code = code_of(PREVIOUS, tmp_path)
        ids = begin(host, parts, rules)
        host.sdk_code = host.node_code
        finish(host, parts, rules, ids)
