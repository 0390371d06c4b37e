"""Settings of the workers that run in the test's process, and leaders for those in memory."""

import pytest

from holdfast_partition_processor.endpoints.grpc import workers
from holdfast_partition_processor.invoker.attempt.leader_term import LeaderTerm
from tests.cluster.workers.in_memory import Leader, Worker


@pytest.fixture(autouse=True)
def patient_draining(monkeypatch):
    """Let a stopping worker wait for a stalled node. Frames that it gave up on would count as a failed attempt."""
    monkeypatch.setattr("holdfast._serving.worker.connector.ACKNOWLEDGE_SECONDS_MAX", 60)
    monkeypatch.setattr("holdfast._serving.sessions.session_host.CLOSE_SECONDS_MAX", 60)


@pytest.fixture
async def lead(monkeypatch):
    monkeypatch.setattr(workers, "RECONNECT_SECONDS", 0)
    leaders = []

    def lead(term: LeaderTerm, *connected: Worker, **options) -> Leader:
        leaders.append(leader := Leader(term, **options))
        for worker in connected:
            leader.connect(worker)
        return leader

    yield lead
    for leader in leaders:
        leader.invoker.close()
        await leader.sessions.close()
