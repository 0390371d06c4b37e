"""A temporary table comes back cell for cell, and any table is Arrow unless that would lose a value."""

import math
from datetime import UTC, date, datetime, time
from decimal import Decimal
from http import HTTPMethod
from importlib import import_module
from random import Random
from zoneinfo import ZoneInfo

import pytest

from holdfast import Blob, RetryableError, TerminalError
from holdfast._blobs.stores import MemoryStore
from holdfast._blobs.transfer import Access

pytestmark = pytest.mark.slow
DAY, DEADLINE, BERLIN = date(2026, 1, 1), datetime.fromisoformat("2026-01-02T15:30"), ZoneInfo("Europe/Berlin")


@pytest.fixture(autouse=True)
def scratch(monkeypatch):
    access = Access(MemoryStore(), "scratch/folder")
    monkeypatch.setattr("holdfast.blob._access", lambda method: access)


@pytest.fixture
def pandas():
    return import_module("pandas")


def random_column(rng, rows):
    pandas, numpy, arrow = map(import_module, ("pandas", "numpy", "pyarrow"))
    families = [
        [DAY, date.max, DEADLINE, pandas.Timestamp(1), DEADLINE.replace(tzinfo=BERLIN)],
        list(map(Decimal, ["1.50", "2.25", "1.5", "-0.00", "1E+3", "NaN"])),
        ["", "ü", numpy.str_("a"), HTTPMethod.GET],
        [True, False, numpy.True_],
        [b"a", bytearray(b"b"), numpy.bytes_(b"c")],
        [1, 2.0, 2**70, time(1, tzinfo=UTC), [1, None], {"a": (DAY,)}],
    ]
    typed = [
        *((1, dtype) for dtype in ("Int8", "float32", "boolean", "timedelta64[s]")),
        *(("a", dtype) for dtype in ("string[python]", "string[pyarrow]", "category", pandas.ArrowDtype(arrow.utf8()))),
        (DEADLINE, "datetime64[ms, Europe/Berlin]"),
        (Decimal("1.50"), pandas.ArrowDtype(arrow.decimal128(5, 2))),
    ]
    if rng.random() < 0.3:
        cell, dtype = rng.choice(typed)
        return pandas.Series(rng.choices([cell, None], k=rows), dtype=dtype)
    cells = [*rng.choices(rng.choice(families), k=2), rng.choice([None, None, math.nan, pandas.NA, pandas.NaT])]
    return pandas.Series(rng.choices(cells, [3, 3, 1], k=rows), dtype=object)


def described(frame):
    def cell(each, dtype):
        is_nan = dtype == "object" and isinstance(each, float) and math.isnan(each)
        return cell(None, dtype) if is_nan else (type(each), repr(each))

    columns = [frame.columns, frame.index, *(column for _, column in frame.items())]
    return [(column.name, column.dtype, [cell(each, str(column.dtype)) for each in column]) for column in columns]


@pytest.mark.parametrize("seed", range(4))
def test_a_random_temporary_table_comes_back_cell_for_cell(pandas, seed):
    rng = Random(seed)
    for _ in range(60):
        rows = rng.randint(1, 4)
        frame = pandas.DataFrame({label: random_column(rng, rows) for label in rng.choice(["a", "a", "ab", [7]])})
        if rng.random() < 0.25:
            keys = random_column(rng, rows)
            frame.index = pandas.Index(keys, dtype=keys.dtype, name=rng.choice([None, "id"]))
        frame = frame.iloc[rng.choice([0, 0, 1]) :]
        assert described((blob := Blob.put(frame)).read()) == described(frame)
        assert blob.sha256 == Blob.put(frame, "named", overwrite=True).sha256


def test_what_a_file_of_arrow_lacks_comes_back(pandas):
    arrow, plain = import_module("pyarrow"), pandas.DataFrame({"a": ["x", "y"]})
    for frame in (
        plain.astype("category").iloc[:0],
        plain.set_axis(plain.columns.astype(object), axis=1),
        plain.value_counts(["a"]).to_frame(),
        plain.assign(a=pandas.Series([[1], None], dtype=pandas.ArrowDtype(arrow.list_(arrow.int8())))),
        *(plain.assign(a=Decimal(text)) for text in ("-0.00", "1E+3")),
    ):
        assert described(Blob.put(frame).read()) == described(frame)


def test_a_polars_table_keeps_a_column_that_is_named_like_the_index_of_pandas(pandas):
    polars = import_module("polars")
    frame = polars.DataFrame({"__index_level_0__": [4], "at": [DEADLINE], "lines": [[{"price": Decimal("1.50")}]]})
    assert Blob.put(frame).read().equals(frame)
    assert Blob.put(pandas.DataFrame({"a": 1}, index=[3, 9, 4])).read(polars.DataFrame).columns == ["a"]


def test_a_table_leaves_arrow_only_to_save_a_value(pandas):
    for cells, in_arrow in [
        (["a", math.nan], True),
        ([Decimal("1.50"), Decimal("0.00")], True),
        ([Decimal("1.5"), Decimal("2.25")], True),
        ([HTTPMethod.GET, pandas.NA], True),
        ([DAY, pandas.Timestamp(DAY), pandas.NaT], True),
        ([DAY, DEADLINE], False),
    ]:
        temporary = Blob.put(frame := pandas.DataFrame({"a": cells}, dtype=object))
        blobs = [temporary, Blob.put(frame, "named", overwrite=True), temporary.keep("kept", overwrite=True)]
        assert [blob.read(bytes).startswith(b"ARROW1") for blob in blobs] == [in_arrow] * 3, cells
    assert [blob.read().a.tolist() for blob in blobs] == [[DAY, DEADLINE]] * 3


def test_a_table_that_only_arrow_accepts_is_stored_with_a_warning(pandas, caplog):
    class Day(date):
        pass

    assert Blob.put(pandas.DataFrame({"a": [Day(2026, 1, 1)]})).read().a.tolist() == [DAY]
    text = type("Text", (str,), {"__module__": "absent"})("a")
    assert Blob.put(pandas.DataFrame({"a": ["b", text]}, dtype=object)).read().a.tolist() == ["b", "a"]
    assert "changes some of its cells" in caplog.text


def test_a_kept_value_has_the_bytes_of_a_named_one(pandas):
    series = pandas.Series(["a"], dtype=pandas.ArrowDtype(import_module("pyarrow").utf8()))
    for number, value in enumerate([series, series.to_frame("a"), {"nested": series.to_frame("a")}]):
        assert Blob.put(value, str(number)) == Blob.put(value).keep(str(number))
    assert Blob.put(series).read().dtype == series.dtype


def test_a_retry_accepts_the_file_in_which_an_earlier_release_cut_off_the_times(pandas, caplog):
    frame = pandas.DataFrame({"a": [DAY, DEADLINE]})
    earlier = Blob.put(import_module("pyarrow").Table.from_pandas(frame), "due")
    assert Blob.put(frame, "due").sha256 == Blob.put(frame).keep("due").sha256 == earlier.sha256
    assert "without its times" in caplog.text
    with pytest.raises(TerminalError, match="other content"):
        Blob.put(frame.assign(b=1), "due")


@pytest.mark.parametrize("zone", [None, BERLIN])
def test_other_libraries_read_dates_among_datetimes_as_timestamps(pandas, zone):
    frame = pandas.DataFrame({"a": [DAY, None, DEADLINE.replace(tzinfo=zone)], "b": 1})
    expected = [datetime.combine(DAY, time.min, zone), None, DEADLINE.replace(tzinfo=zone)]
    for blob in map(Blob.put, (frame, frame.set_index("a"))):
        assert blob.read(import_module("polars").DataFrame)["a"].to_list() == expected
        assert blob.read(import_module("pyarrow").Table)["a"].to_pylist() == expected


def test_a_supplement_is_encoded_and_checked_like_its_blob():
    access = Access(store := MemoryStore(), "scratch/folder", bytes.swapcase, bytes.swapcase)
    name = access.write_temporary([b"a"], 0, file_name="", is_value=True, supplement=b"cells").name
    assert access.read_supplement(name) == b"cells"
    store.write(f"{name}.supplement", [b"".join(store.read(f"{name}.supplement")).replace(b"CELLS", b"OTHER")])
    with pytest.raises(RetryableError, match="has changed"):
        access.read_supplement(name)
