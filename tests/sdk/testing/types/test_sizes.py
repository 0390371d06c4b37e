"""An app is warned long before a journal is full, and errors about size point to the guide."""

import asyncio
from functools import partial

import pytest

from holdfast import Context, Event, InvalidValue, ObjectContext, Service, TerminalError, VirtualObject, record_progress
from holdfast._handler.journal.rules import SIZE_ADVICE_RULES, SIZE_RULES
from holdfast._handler.journal.size import LARGE_VALUE_BYTES, warn_of_large_journal, worded_for
from holdfast.testing import Engine, HandlerFailed
from holdfast_cluster.embedding.in_memory import node
from holdfast_partition_processor.model.cluster.release import SIZE_ADVICE_FORMAT, SIZES_FORMAT, size_failure
from holdfast_proto.journal.framing import FRAME_BYTES_MAX, SIZE_ADVICE, SIZE_GUIDE
from tests.repository.sources import ROOT

source, sink = Service("source"), VirtualObject("sink")


def vector(size: int) -> bytes:
    return bytes(size)


async def report(size: int) -> None:
    await record_progress(bytes(size))


@source.handler
async def fetch(ctx: Context, size: int) -> bytes:
    return bytes(size)


@sink.handler
async def fill(ctx: ObjectContext, how: str, count: int, size: int = 10_000) -> None:
    if how == "parallel steps":
        await asyncio.gather(*(ctx.run(vector, size) for _ in range(count)))
        return
    for _ in range(count):
        match how:
            case "steps":
                await ctx.run(vector, size)
            case "calls":
                await ctx.call(fetch, size)
            case "state":
                ctx.set("value", bytes(size))
            case "items":
                ctx.emit(bytes(size))
            case "progress":
                await ctx.run(report, size)
        await ctx.sleep(1)


@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("how", ["steps", "parallel steps", "calls", "state"])
async def test_the_app_is_warned_once_at_a_quarter_of_the_nodes_limit(how, replay, monkeypatch, caplog):
    monkeypatch.setattr(node, "InvokerOptions", partial(node.InvokerOptions, journal_bytes_max=100_000))
    warn_of_large_journal.cache_clear()
    async with Engine([source, sink], replay=replay) as engine:
        await engine.call(fill["k"], how, 2)
        await engine.call(fill["k"], "items", 5)
        assert SIZE_GUIDE not in caplog.text
        await engine.call(fill["k"], how, 4)
        assert caplog.text.count(SIZE_GUIDE) == 1
        with pytest.raises(HandlerFailed, match=f"journal_max.*{SIZE_GUIDE}"):
            await engine.call(fill["k"], "steps", 12)


@pytest.mark.parametrize("how", ["steps", "calls", "state", "items", "progress"])
async def test_an_error_about_size_points_to_the_guide(how):
    assert (ROOT / SIZE_GUIDE.split()[-1].partition("#")[0]).is_file()
    async with Engine([source, sink], replay="never") as engine:
        with pytest.raises(TerminalError, match=f"{SIZE_GUIDE}.*Blob") as refused:
            await engine.call(fill["k"], how, 1, FRAME_BYTES_MAX + 1)
    assert refused.value.code == 413


async def test_an_oversized_event_points_to_the_guide():
    async with Engine([source]) as engine:
        with pytest.raises(InvalidValue, match=f"{SIZE_GUIDE}.*Blob"):
            await engine.publish(Event("scanned", str)["k"], "x" * 300_000)


def test_errors_that_an_earlier_release_may_have_stored_keep_their_text():
    assert worded_for(f"too large; {SIZE_GUIDE}", SIZE_RULES - 1) == "too large"
    assert size_failure("too large", SIZES_FORMAT - 1).message == "too large"
    assert size_failure("too large", SIZES_FORMAT).message.endswith(SIZE_GUIDE)
    assert size_failure("too large", SIZE_ADVICE_FORMAT).message.endswith(SIZE_ADVICE)
    worded = [worded_for(f"large; {SIZE_ADVICE}", rules) for rules in (SIZE_RULES - 1, SIZE_RULES, SIZE_ADVICE_RULES)]
    assert worded == ["large", f"large; {SIZE_GUIDE}", f"large; {SIZE_ADVICE}"]


@pytest.fixture
def size_warnings(monkeypatch, caplog):
    monkeypatch.setattr("holdfast._handler.journal.size._warned", set())
    return lambda: [message.partition(" has ")[0] for message in caplog.messages if "Blob" in message]


@pytest.mark.parametrize(
    ("how", "named"),
    [("steps", "sink/fill: the result of step 'vector'"), ("calls", "source/fetch"), ("state", "sink/fill")],
)
async def test_the_app_is_warned_once_of_a_large_value(how, named, size_warnings):
    async with Engine([source, sink], replay="never") as engine:
        await engine.call(fill["a"], how, 1, LARGE_VALUE_BYTES - 1_000)
        assert not size_warnings()
        for key in "bc":
            await engine.call(fill[key], how, 1, LARGE_VALUE_BYTES + 1)
    [warning] = size_warnings()
    assert warning.startswith(named)


async def test_a_large_input_and_each_large_step_have_their_own_warnings(size_warnings):
    files = Service("files")

    @files.handler
    async def take(ctx: Context, data: bytes) -> None:
        await ctx.run(vector, len(data))

    async with Engine([files], replay="never") as engine:
        await engine.call(take, bytes(LARGE_VALUE_BYTES + 1))
    assert size_warnings() == ["files/take: its input", "files/take: the result of step 'vector'"]
