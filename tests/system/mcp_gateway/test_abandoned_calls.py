"""Which calls count as idle when their connection closes. The node's answers are scripted."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from holdfast_cluster.programs.mcp import tasks
from holdfast_proto import admin_pb2 as admin
from holdfast_proto.journal.framing import MessageType


def detail(*commands, status=admin.RUNNING, signal=None):
    journal = [admin.JournalEntry(type=each) for each in (MessageType.INPUT, *commands)]
    return admin.InvocationDetail(
        invocation=admin.Invocation(status=status, journal_size=len(journal)),
        journal=journal,
        awaiting=[admin.Awaited(signal=signal)] if signal else [],
    )


@pytest.mark.parametrize(
    ("answers", "has_begun"),
    [
        pytest.param([detail(), detail(), detail(MessageType.RUN)], True, id="its step is stored late"),
        pytest.param([detail()] * tasks.IDLE_CHECKS_MAX, True, id="nothing is ever stored"),
        pytest.param([detail(), detail(signal="end")], False, id="it waits for a signal"),
        pytest.param([detail(), detail(MessageType.SLEEP)], False, id="it sleeps"),
        pytest.param([detail(status=admin.READY)], False, id="it has not reached its app"),
    ],
)
async def test_a_running_call_is_idle_only_once_it_waits(answers, has_begun, monkeypatch):
    monkeypatch.setattr(tasks, "IDLE_CHECK_SECONDS", 0)
    node = SimpleNamespace(invocation=AsyncMock(side_effect=answers))
    assert await tasks.Tasks(node).has_begun_work(SimpleNamespace(invocation_id="inv_1")) is has_begun
    assert node.invocation.await_count == len(answers)
