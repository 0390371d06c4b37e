"""`ingest` tells a sequence that is sent again from another one under the same name."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any

import pydantic
import pytest

from holdfast import IngressError, ObjectContext, VirtualObject
from holdfast.testing import Engine
from holdfast_partition_processor.model.features.record_marks import Mark, add_mark

MONDAY = ["heading", *(f"monday-{number}" for number in range(59))]
TUESDAY = [f"tuesday-{number}" for number in range(70)]

orders = VirtualObject("orders")
placed: list[Any] = []


@orders.handler
async def place(ctx: ObjectContext, order: Any) -> None:
    await ctx.run(lambda: placed.append(order), name="place")


class Tagged(pydantic.BaseModel):
    numbers: set[int]
    shown: set[int]

    @pydantic.field_serializer("shown")
    def show(self, shown: set[int]) -> list[int]:
        return list(shown)


@orders.handler
async def tag(ctx: ObjectContext, order: Tagged) -> None:
    await ctx.run(lambda: placed.append(order), name="tag")


@pytest.fixture
async def engine():
    placed.clear()
    async with Engine([orders]) as running:
        yield running


async def send(engine: Engine, rows: Sequence[Any], offsets: Iterable[int] | None = None) -> None:
    """Each text has its own key, so that another file's records go to other partitions."""
    async with engine.ingest("orders.csv") as producer:
        for offset in range(len(rows)) if offsets is None else offsets:
            row = rows[offset]
            await producer.send(place[row if isinstance(row, str) else "all"], row, offset=offset)
    await engine.settle()


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param(TUESDAY[:1], id="one record"),
        pytest.param(TUESDAY[:60], id="as long"),
        pytest.param(TUESDAY, id="longer"),
        pytest.param(["heading", *TUESDAY[:3]], id="shorter, with the same heading"),
    ],
)
async def test_another_file_is_refused_and_starts_nothing(engine: Engine, rows: list[str]) -> None:
    await send(engine, MONDAY)
    with pytest.raises(IngressError, match=r"resume after offset 59$") as refused:
        await send(engine, rows)
    assert (refused.value.code, refused.value.resume_after) == (422, 59)
    await engine.settle()
    assert sorted(placed) == sorted(MONDAY)


@pytest.mark.parametrize(("changed", "length"), [(40, 50), (58, 60), (59, 60)])
async def test_a_single_other_record_is_noticed(engine: Engine, changed: int, length: int) -> None:
    await send(engine, MONDAY)
    with pytest.raises(IngressError, match="another record"):
        await send(engine, [*MONDAY[:changed], "other", *MONDAY[changed + 1 : length]])


async def test_any_part_of_a_sequence_may_be_sent_again(engine: Engine) -> None:
    for offsets in (range(5), range(30), range(20, 45), range(45, 60), range(60), range(0, 60, 7), range(3)):
        await send(engine, MONDAY, offsets)
    assert sorted(placed) == sorted(MONDAY)


async def test_only_repeats_that_were_not_compared_cause_a_warning(engine: Engine, caplog) -> None:
    await send(engine, MONDAY)
    await send(engine, MONDAY)
    assert "could not compare" not in caplog.text
    await send(engine, MONDAY, [58])
    assert "could not compare" in caplog.text


async def test_only_a_sequence_that_ends_within_uncompared_repeats_causes_a_warning(engine: Engine, caplog) -> None:
    rows = [f"row-{number}" for number in range(110)]
    await send(engine, rows[:100])
    with pytest.raises(IngressError, match="another record"):
        await send(engine, [*rows[:52], *TUESDAY])
    with suppress(KeyError):
        async with engine.ingest("orders.csv") as producer:
            await producer.send(place[rows[54]], rows[54], offset=54)
            await engine.advance("1s")
            assert producer.last_dropped == 54
            raise KeyError
    await send(engine, rows, [54, *range(100, 110)])
    assert "could not compare" not in caplog.text
    await send(engine, [*rows[:52], *TUESDAY[:3]])
    assert caplog.text.count("could not compare") == 1


async def test_the_order_of_a_set_is_not_content(engine: Engine) -> None:
    async def send_tags(*members: int) -> None:
        async with engine.ingest("tags.csv") as producer:
            await producer.send(tag["all"], Tagged(numbers=set(members), shown=set(members)), offset=0)

    await send_tags(0, 8)
    await send_tags(8, 0)
    with pytest.raises(IngressError, match="another record"):
        await send_tags(0, 16)
    await engine.settle()
    assert len(placed) == 1


async def test_a_sequence_with_generated_content_resumes_where_the_error_says(engine: Engine) -> None:
    await send(engine, MONDAY[:20])
    with pytest.raises(IngressError) as refused:
        await send(engine, TUESDAY[:25])
    assert refused.value.resume_after is not None
    await send(engine, TUESDAY, range(refused.value.resume_after + 1, 25))
    assert sorted(placed) == sorted(MONDAY[:20] + TUESDAY[20:25])


async def test_the_order_of_a_dict_is_not_content(engine: Engine) -> None:
    await send(engine, [{"sku": "tea", "count": 2}])
    await send(engine, [{"count": 2, "sku": "tea"}])
    async with engine.ingest("orders.csv") as producer:
        await producer.send_by_name("orders", "place", {"sku": "tea", "count": 2}, key="all", offset=0)
    assert len(placed) == 1


async def test_a_refused_record_may_be_corrected(engine: Engine) -> None:
    with pytest.raises(IngressError, match="nobody"):
        async with engine.ingest("orders.csv") as producer:
            await producer.send_by_name("nobody", "place", "heading", offset=0)
    await send(engine, MONDAY[:2])
    assert sorted(placed) == MONDAY[:2]


def test_the_marks_of_a_sequence_are_bounded() -> None:
    marks: list[Mark] = []
    offsets = sorted({*range(100), *(int(1.01**power) for power in range(4_450))})
    for offset in offsets:
        add_mark(marks, Mark(offset, 0, 0, 0))
    assert [mark.offset for mark in (*marks[:16], marks[-1])] == [*range(16), offsets[-1]]
    assert len(marks) < 400
