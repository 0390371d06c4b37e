"""Switches off the tracing, telemetry and version checks of the agent frameworks."""

import pytest

from tests.agents.offline import OFFLINE


@pytest.fixture(autouse=True)
def offline(monkeypatch):
    for name, value in OFFLINE.items():
        monkeypatch.setenv(name, value)
