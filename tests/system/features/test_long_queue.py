"""A queue that is far longer than its head is drained through the loss of leaders, and each job runs once."""

from __future__ import annotations

import pytest

from benchmarks.capacity.long_queue import LongQueue

LONG = [pytest.mark.long, pytest.mark.timeout(3_600)]


@pytest.mark.slow(30)
@pytest.mark.parametrize(
    ("jobs", "nodes", "partitions", "workers_stay"),
    [
        (5_000, 1, 1, True),
        (3_000, 1, 1, False),
        pytest.param(1_000_000, 1, 4, True, marks=LONG),
        pytest.param(100_000, 3, 4, False, marks=LONG),
    ],
)
@pytest.mark.sampled(2)
def test_each_job_of_a_long_queue_runs_once(tmp_path, jobs, nodes, partitions, workers_stay):
    with LongQueue(tmp_path, jobs=jobs, nodes=nodes, partitions=partitions) as queue:
        queue.fill(workers_stay=workers_stay)
        queue.restart(queue.cluster.leader_of_most())
        queue.wait_until_counted()
        queue.drain(kills=nodes)
        assert queue.wrong_counts() == {}
