"""Each test runs twice: calls travel as streams, and as blocks (see `holdfast._handler.lane`). It can't tell."""

import pytest

from holdfast.testing import _app
from holdfast_proto import blocks
from tests.sdk.handler.in_blocks import COMMANDS, SessionInBlocks


@pytest.fixture(autouse=True, params=["streams", "blocks"])
def calls_travel_as(request, monkeypatch):
    if request.param == "blocks":
        monkeypatch.setattr(_app, "NodeSession", SessionInBlocks)
        monkeypatch.setattr(blocks, "COMMANDS", COMMANDS)
    return request.param
