"""Defines when a deployment is unused. Listings, the web UI and removals all follow this definition."""

from __future__ import annotations

from dataclasses import dataclass

from holdfast_partition_processor.catalog.catalog import Catalog
from holdfast_partition_processor.model.command import Deployment


@dataclass(frozen=True)
class Usage:
    latest_of: tuple[str, ...]
    """The services whose new invocations go there, all or a share of them."""
    pinned: int
    """Its unfinished invocations."""
    is_fallback: bool
    """Whether it takes the calls that a newer version can't run, or a rollback needs it."""

    @classmethod
    def of(cls, catalog: Catalog, deployment: Deployment, *, pinned: int, is_fallback: bool = False) -> Usage:
        latest = tuple(each.name for each in deployment.services if catalog.uses[each.name].share_of(deployment.id))
        return cls(latest, pinned, is_fallback)

    @property
    def takes_calls(self) -> bool:
        return bool(self.latest_of) or self.is_fallback

    @property
    def is_unused(self) -> bool:
        return not (self.takes_calls or self.pinned)

    @property
    def obstacles(self) -> list[str]:
        """Why a removal needs force. A fallback only gets a warning, because scripts remove old versions by id."""
        reasons = [f"it is the latest of {', '.join(self.latest_of)}"] if self.latest_of else []
        if self.pinned:
            reasons.append(f"{self.pinned:,} invocation{'s are' if self.pinned > 1 else ' is'} pinned to it")
        return reasons
