"""A request for a connection is answered whenever it arrives. Calls to an absent app have no timer to fall back on."""

import asyncio
import random
import ssl
from types import SimpleNamespace

import pytest

from holdfast_partition_processor.endpoints.http.client import HttpOptions, Origin
from holdfast_partition_processor.endpoints.http.uri import parse_uri


@pytest.mark.parametrize("first_withdraws", [False, True])
@pytest.mark.parametrize("http_1", [False, True])
async def test_a_request_in_any_turn_of_a_failing_dial_is_answered(monkeypatch, http_1, first_withdraws):
    async def refuse(_, addresses):
        raise ConnectionRefusedError("nothing listens")

    monkeypatch.setattr(Origin, "_dial", refuse)
    uri, options = parse_uri("http://127.0.0.1:1"), HttpOptions(back_off_initial_s=0.001)
    for turns in range(6):
        origin, answer = Origin(uri, http_1, options, ssl.create_default_context, random.Random(1)), asyncio.Future()
        origin.connect(first := SimpleNamespace(unreachable=lambda _: None))
        if first_withdraws:
            origin.withdraw(first)
        for _ in range(turns):
            await asyncio.sleep(0)
        origin.connect(SimpleNamespace(unreachable=answer.set_result))
        assert "nothing listens" in await asyncio.wait_for(answer, 10)
        origin.close("the test has ended")
