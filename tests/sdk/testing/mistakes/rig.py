"""Runs a handler that has a mistake, and then its corrected code."""

import pytest

from holdfast._handler.journal import journal
from holdfast.testing import Engine, HandlerFailed
from holdfast_proto.protocol_pb2 import IssuedAt
from tests.sdk.testing.recordings import app

effects: list[object] = []


def act(what: object) -> bool:
    effects.append(what)
    return False


async def finishes(code, *others, replay="always"):
    effects.clear()
    async with Engine([app(code), *others], replay=replay) as engine:
        return await engine.call_by_name("app", "code")


async def stops(code, problem, *others, fixed=None, replay="always"):
    """Return the effects at the pause. `effects` then has those of the whole run with the ``fixed`` code."""
    effects.clear()
    async with Engine([app(code), *others], replay=replay) as engine:
        run = await engine.send_by_name("app", "code")
        with pytest.raises(HandlerFailed, match=f"UsageError: .*{problem}"):
            await run.result()
        await engine.settle()
        assert (await run.status()).status == "paused"
        before = list(effects)
        if fixed is not None:
            await engine.deploy([app(fixed), *others], take_over=True)
            await run.resume()
            await run.result()
            await engine.settle()
        return before


def begin_under_earlier_rules(monkeypatch):
    monkeypatch.setattr(journal, "CURRENT_RULES", 5)
    monkeypatch.setattr(journal, "RULES_FIELD", IssuedAt(rules=5).SerializeToString())
