"""Makes clients begin with their first address, for tests that disturb the node in use."""

from __future__ import annotations

import random
from typing import Any

import pytest

from holdfast._client import addresses


class _Unshuffled(random.Random):
    def sample(self, population: Any, k: int, *, counts: Any = None) -> list[Any]:
        return list(population)


def use_listed_order(monkeypatch: pytest.MonkeyPatch, head_start_seconds: float = 30) -> None:
    """The long head start keeps a stall of the machine from letting the second address win."""
    monkeypatch.setattr(addresses, "RANDOM", _Unshuffled())
    monkeypatch.setattr("holdfast_proto.network.dialling.HEAD_START_SECONDS", head_start_seconds)
