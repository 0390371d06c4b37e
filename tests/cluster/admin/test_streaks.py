"""How the nodes' outcomes become a worker's streaks, and who sees them."""

import math
from unittest.mock import AsyncMock

from holdfast_cluster.admin.access import restrictions
from holdfast_cluster.admin.deployments.streaks import HandlerOutcomes, merged_streaks
from holdfast_cluster.cli.services.workers import _print_workers
from holdfast_cluster.core.security.caller import Caller
from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_proto import admin_pb2 as pb


def test_a_success_ends_the_earlier_failures_of_its_own_handler_and_worker_on_all_nodes():
    streaks = merged_streaks(
        [
            HandlerOutcomes("v1", "a", "shop", "pay", math.inf, [9, 8, 2]),
            HandlerOutcomes("v1", "a", "shop", "pay", 5, [1]),
            *[HandlerOutcomes("v1", "a", "shop", "ship", math.inf, [7] * 60)] * 2,
            HandlerOutcomes("v1", "b", "shop", "pay", 0, []),
        ]
    )
    assert list(streaks) == [("v1", "a")]
    assert [(each.handler, each.failures) for each in streaks["v1", "a"]] == [("ship", 100), ("pay", 2)]


def failing_worker() -> pb.Worker:
    streaks = [pb.FailureStreak(service=name, handler="pay", failures=100) for name in ("payroll", "shop")]
    return pb.Worker(name="a", failure_streaks=streaks)


async def test_a_token_sees_only_the_streaks_of_its_services():
    response = pb.ListWorkersResponse()
    response.versions.add(workers=[failing_worker()]).deployment.services.add(name="shop")
    call = restrictions.RestrictedCall(
        caller=Caller(services=("shop",)),
        catalog=Catalog.of([]),
        run=AsyncMock(return_value=response),
        look_up=AsyncMock(),
    )
    [version] = (await restrictions.list_workers(call, pb.ListWorkersRequest())).versions
    assert [each.service for each in version.workers[0].failure_streaks] == ["shop"]


def test_the_table_shows_the_longest_streak(capsys):
    _print_workers([("v1", failing_worker())])
    assert "100+ in payroll/pay (and in 1 more)" in capsys.readouterr().out
