"""When a node that has just started relies on its copy of the catalog."""

from __future__ import annotations

import pytest

from holdfast_cluster.core.routing.catalog_cache import UNCONFIRMED_POLLS_MAX, CatalogCache
from holdfast_cluster.core.routing.messages import Deployed
from holdfast_cluster.core.routing.subscribers import Subscribers
from holdfast_partition_processor.catalog.catalog import Catalog


class Router:
    def __init__(self, has_replica: bool) -> None:
        self.has_replica, self.has_leader, self.asked = has_replica, False, []
        self.ask = self.asked.append
        self.refreshed = Subscribers()

    def hosts(self, partition: int) -> bool:
        return self.has_replica

    def is_led(self, partition: int) -> bool:
        return self.has_leader


def starting(has_replica: bool) -> tuple[CatalogCache, Router, list[bool]]:
    router, loaded = Router(has_replica), []
    cache = CatalogCache(router, Catalog.of(()).defaults)
    cache.when_loaded(lambda: loaded.append(True))
    return cache, router, loaded


async def test_even_a_replicas_catalog_needs_the_leaders_confirmation() -> None:
    cache, router, loaded = starting(has_replica=True)
    router.has_leader = True
    router.refreshed.notify()
    assert not loaded
    router.asked.pop().answered(Deployed.of(7, None))
    router.refreshed.notify()
    cache.when_loaded(lambda: loaded.append(True))
    assert (loaded, router.asked) == ([True, True], [])


@pytest.mark.parametrize("has_replica", [True, False])
async def test_without_a_leader_only_a_replica_is_relied_on_in_the_end(has_replica: bool) -> None:
    cache, _, loaded = starting(has_replica)
    for _ in range(UNCONFIRMED_POLLS_MAX + 1):
        assert not loaded
        cache.start()
        cache.close()
    assert bool(loaded) == has_replica
