"""Steps return arrays and data frames. The packages are imported in the tests, because that takes seconds."""

import json
import struct
import sys
from base64 import b64decode, b64encode
from datetime import date
from decimal import Decimal

import pytest

from holdfast import InvalidValue, TerminalError
from tests.sdk.values.steps import read, recorded, replayed, returning

pytestmark = pytest.mark.slow


async def test_an_array_keeps_its_type_and_shape_and_can_be_changed():
    import numpy as np
    from numpy.typing import NDArray

    for array in [
        np.arange(12, dtype=">f4").reshape(3, 4).T[::2],
        np.array([np.nan, 1j]),
        np.array(3),
        np.zeros((0, 2)),
        np.array(["a", "bé"]),
        np.array(["a", "bé"], "T"),
        np.array(["2026-01-02", "NaT"], "M8[D]"),
        np.array([(1, [2, 3])], [("id", "i2"), ("at", "f8", (2,))]),
        np.array([[1], Decimal(2), np.int8(3), np.str_("")], object),
    ]:
        result = await replayed(returning(array, NDArray[np.generic]))
        assert (repr(result), result.flags.writeable) == (repr(array), True)
    assert read(recorded({"embedding": np.ones(2)}))["embedding"].sum() == 2
    with pytest.raises(InvalidValue, match=r"builtins\.object"):
        recorded(np.array([object()]))


async def test_a_frame_keeps_its_columns_types_and_index():
    import pandas as pd

    times = pd.date_range("2026-01-01", periods=2, tz="Europe/Rome", name="at")
    whole = pd.DataFrame(
        {
            "city": ["Rome", None],
            "count": pd.array([1, None], "Int64"),
            "share": [0.5, float("nan")],
            "at": times,
            "month": pd.period_range("2026-01", periods=2, freq="M"),
            "band": pd.cut([1, 5], 2),
            "json": [{"a": [1]}, {"b": 2}],
            "text": pd.Series(["a", "b"], dtype=object),
            7: [Decimal("1.5"), date(2026, 1, 2)],
        }
    )
    grouped = whole.groupby(["city", "band"], observed=True).agg({"share": ["min", "max"]})
    parts = [whole[["city", "city"]], whole[:0], whole[[]], whole[["json"]], whole.iloc[[1, 0, 1]], pd.DataFrame()]
    for frame in [whole, whole.set_index(times), whole.set_index("month"), whole.T, grouped, *parts]:
        pd.testing.assert_frame_equal(read(recorded(frame)), frame, check_exact=True)
    for series in [whole["count"], whole.iloc[1], whole["city"].value_counts()]:
        pd.testing.assert_series_equal(read(recorded(series)), series)
    result = await replayed(returning(whole, pd.DataFrame))
    result.loc[0, "share"] = 2.0
    assert result["share"].sum() == 2


async def test_the_tables_of_polars_and_arrow():
    import polars as pl

    frame = pl.DataFrame({"day": [date(2026, 1, 2), None], "tags": [["a"], []]})
    for value in (frame, frame["tags"], frame.to_arrow()):
        assert (await replayed(returning(value, type(value)))).equals(value)
    with pytest.raises(InvalidValue, match="Object"):
        recorded(pl.Series([object()]))


async def test_without_arrow_a_step_that_declares_a_frame_does_not_run(monkeypatch):
    import pandas as pd

    function = returning(pd.DataFrame(), pd.DataFrame)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(TerminalError, match="pyarrow"):
        await replayed(function)
    assert function.runs == 0


def tables_of(column):
    import polars as pl

    frame = pl.DataFrame({"column": column})
    return [frame, frame.to_arrow(), frame.to_pandas()]


def stream_in(content):
    return b64decode(json.loads(content.removeprefix(b"classes:"))["value"]["arrow"]["value"])


@pytest.mark.parametrize("kind", ["texts", "zeros"])
def test_a_table_is_compressed_in_a_form_that_arrow_reads_by_itself(kind):
    import pyarrow as pa

    for table in tables_of([f"customer {n % 999}" if kind == "texts" else 0 for n in range(100_000)]):
        content = recorded(table)
        assert len(content) < 400_000
        assert read(content).equals(table)
        assert len(pa.ipc.open_stream(stream_in(content)).read_all()) == 100_000
        assert read(recorded(table[3:9_000])).equals(table[3:9_000])


def test_a_table_stays_plain_if_it_is_tiny_or_arrow_has_no_codec(monkeypatch):
    import pyarrow as pa

    for table in tables_of(["a" * 500]):
        assert b"a" * 500 in stream_in(recorded(table))
    monkeypatch.setattr(pa, "Codec", type("Codec", (), {"is_available": lambda _: False}))
    assert b"a" * 50_000 in stream_in(recorded(pa.table({"column": ["a" * 50_000]})))


def test_a_damaged_table_is_refused_before_its_memory_is_allocated():
    import pyarrow as pa

    numbers = list(range(10_000))
    for table in [*tables_of(numbers), pa.table({"column": pa.array(numbers).dictionary_encode()})]:
        stream = stream_in(content := recorded(table))
        inflated = stream.replace(struct.pack("<q", 80_000), struct.pack("<q", 1 << 40))
        for damaged, problem in [(inflated, "would expand"), (stream[:14], "damaged")]:
            with pytest.raises(InvalidValue, match=problem):
                read(content.replace(b64encode(stream), b64encode(damaged)))
