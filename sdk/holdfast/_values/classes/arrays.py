"""Records the arrays of NumPy, and the tables of pandas, Polars and Arrow. Each package is imported on first use.

An array is its type, its shape and its memory. A table is a stream of Arrow's IPC format. Python objects in either are
recorded like any other values: NumPy would pickle them, and Arrow would turn lists into arrays and merge the keys of
dicts. The members ``preview``, ``names`` and ``rows`` are for people who read a journal.
"""

# These values have any type, so the members of a container are unknown.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false, reportUnknownMemberType=false

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from holdfast._values.classes.arrow_streams import checked_stream, compressed_stream
from holdfast._values.classes.tags import Tags, library_name
from holdfast.errors import InvalidValue

PREVIEW_ITEMS_MAX = 6
PREVIEW_CHARACTERS_MAX = 120
ARROW_VERSION_MIN = 15
"""Earlier releases of PyArrow may unpickle the extension types in a stream."""
_NEEDS_ARROW = f"a table is recorded through Arrow: run `pip install 'pyarrow>={ARROW_VERSION_MIN}'`"
_NUMPY_SCALARS = (
    *(f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)),
    *("longlong", "ulonglong", "float16", "float32", "float64", "longdouble", "complex64", "complex128"),
    *("bool", "bool_", "str_", "bytes_", "void", "datetime64", "timedelta64"),
)
_INDEXES = ("Index", "DatetimeIndex", "TimedeltaIndex", "PeriodIndex", "CategoricalIndex", "IntervalIndex")
_ARROW_DTYPE = "ArrowDtype"
_Record = dict[str, Any]


def check_installed(kind: Any) -> None:
    """Raise InvalidValue if recording this class needs a package that is missing."""
    if library_name(kind) in ("pandas.DataFrame", "pandas.Series") and find_spec("pyarrow") is None:
        raise InvalidValue(_NEEDS_ARROW)


def import_arrow() -> Any:
    if find_spec("pyarrow") is None or int(import_module("pyarrow").__version__.split(".")[0]) < ARROW_VERSION_MIN:
        raise InvalidValue(_NEEDS_ARROW)
    return import_module("pyarrow")


def _write_array(value: Any) -> _Record:
    array = import_module("numpy").asarray(value)
    dtype = "T" if array.dtype.kind == "T" else import_module("numpy.lib.format").dtype_to_descr(array.dtype)
    record = {"dtype": dtype, "shape": list(array.shape)}
    if array.dtype.hasobject:
        return record | {"items": array.ravel().tolist()}
    preview = " ".join(map(str, array.flat[:PREVIEW_ITEMS_MAX]))[:PREVIEW_CHARACTERS_MAX]
    return record | {"preview": preview, "data": array.tobytes()}


def _read_array(record: _Record) -> Any:
    numpy, dtype = import_module("numpy"), import_module("numpy.lib.format").descr_to_dtype(record["dtype"])
    if "items" in record:
        flat = numpy.empty(len(record["items"]), dtype)
        for position, item in enumerate(record["items"]):
            flat[position] = item
    else:
        flat = numpy.frombuffer(bytearray(record["data"]), dtype)  # It refuses a type that has pointers.
    return flat.reshape(record["shape"])


def _to_stream(table: Any) -> bytes:
    arrow = import_arrow()

    def write(codec: str | None) -> bytes:
        options = arrow.ipc.IpcWriteOptions(compression=codec, use_threads=False) if codec else None
        with arrow.ipc.new_stream(sink := arrow.BufferOutputStream(), table.schema, options=options) as stream:
            stream.write_table(table)
        return bytes(sink.getvalue())

    return compressed_stream(write, table.get_total_buffer_size(), arrow.Codec.is_available)


def _from_stream(data: bytes) -> Any:
    ipc = import_arrow().ipc
    table = ipc.open_stream(checked_stream(data), options=ipc.IpcReadOptions(use_threads=False)).read_all()
    table.validate(full=True)
    return table


def _write_table(table: Any) -> _Record:
    return {"names": table.column_names, "rows": len(table), "arrow": _to_stream(table)}


def _write_columns(columns: list[Any]) -> _Record:
    """Record pandas' Series or indexes of one length by their positions, because Arrow needs unique strings."""
    typed: _Record = {}
    objects: _Record = {}
    for position, column in enumerate(columns):
        if str(column.dtype).startswith(("object", "complex")):
            objects[str(position)] = column.to_numpy()
        elif str(column.dtype) == "category":  # Arrow loses the type of some categories, such as intervals.
            objects[str(position)] = column.array
        else:
            typed[str(position)] = column.array
    table = import_arrow().Table.from_pandas(import_module("pandas").DataFrame(typed), preserve_index=False, nthreads=1)
    return {"objects": objects, "arrow": _to_stream(table)}


def storage_of(value: Any) -> dict[str, str]:
    """Return how pandas stores the columns of a table, Series or index, where Arrow's metadata does not say so.

    A writer may add this to the value's record as ``storage``.
    """
    package, _, name = library_name(value.__class__).partition(".")
    if package != "pandas" or name not in ("DataFrame", "Series", "Index"):
        return {}
    found: dict[str, str] = {}
    for position, dtype in enumerate(value.dtypes if name == "DataFrame" else [value.dtype]):
        if library_name(dtype.__class__) == "pandas.ArrowDtype":
            found[str(position)] = _ARROW_DTYPE
        elif library_name(dtype.__class__) == "pandas.StringDtype" and dtype != type(dtype).construct_from_string(
            dtype.name
        ):
            found[str(position)] = dtype.storage
    return found


def _read_typed(table: Any, storage: dict[str, str]) -> Any:
    pandas = import_module("pandas")
    wrapped = {key: table[key] for key, kind in storage.items() if kind == _ARROW_DTYPE}
    if wrapped:  # pandas can't parse the names of nested types in the metadata.
        described = table.schema.pandas_metadata
        described["columns"] = [each for each in described["columns"] if each["name"] not in wrapped]
        table = table.drop_columns(list(wrapped)).replace_schema_metadata({"pandas": json.dumps(described)})
    typed = dict(table.to_pandas(use_threads=False).copy().items())  # Arrow's memory is read-only.
    for key in storage.keys() - wrapped.keys():
        missing = typed[key].dtype.na_value
        options = {} if missing is pandas.NA else {"na_value": missing}  # pandas 2.2 lacks this option.
        typed[key] = typed[key].astype(pandas.StringDtype(storage[key], **options))
    return typed | {key: pandas.Series(pandas.arrays.ArrowExtensionArray(each)) for key, each in wrapped.items()}


def _read_columns(record: _Record) -> list[Any]:
    typed = _read_typed(_from_stream(record["arrow"]), record.get("storage", {}))
    series = import_module("pandas").Series
    found = typed | {key: series(each, dtype=each.dtype) for key, each in record["objects"].items()}
    return [found[str(position)] for position in range(len(found))]


def _write_frame(frame: Any) -> _Record:
    shown = {"names": list(map(str, frame.columns[:PREVIEW_ITEMS_MAX])), "rows": len(frame)}
    columns = _write_columns([column for _, column in frame.items()])
    return shown | columns | {"columns": frame.columns, "index": frame.index, "attrs": frame.attrs}


def _read_frame(record: _Record) -> Any:
    pandas, columns = import_module("pandas"), _read_columns(record)
    frame = pandas.concat(columns, axis=1).copy() if columns else pandas.DataFrame(index=record["index"])
    frame.columns, frame.index, frame.attrs = record["columns"], record["index"], record["attrs"]
    return frame


def _write_series(series: Any) -> _Record:
    return {"name": series.name, "rows": len(series), **_write_columns([series]), "index": series.index}


def _read_series(record: _Record) -> Any:
    [series] = _read_columns(record)
    series.name, series.index = record["name"], record["index"]
    return series


def _write_index(index: Any) -> _Record:
    frequency = getattr(index, "freq", None) if index.dtype.kind in "mM" else None
    try:
        has_name = frequency and import_module("pandas.tseries.frequencies").to_offset(index.freqstr) == frequency
    except ValueError:  # No text stands for a calendar of the program's own.
        has_name = False
    return {"name": index.name, "freq": index.freqstr if has_name else None, **_write_columns([index])}


def _read_index(record: _Record) -> Any:
    [values] = _read_columns(record)
    index = import_module("pandas").Index(values, dtype=values.dtype, tupleize_cols=False)
    index.name = record["name"]
    if record["freq"] is not None:
        index.freq = record["freq"]
    return index


def _write_pandas_scalar(value: Any) -> _Record:
    return {"preview": str(value), **_write_columns([import_module("pandas").Series([value])])}


def _write_polars(frame: Any) -> _Record:
    if import_module("polars").Object in frame.dtypes:  # Polars would write their addresses.
        raise InvalidValue("a Polars column of type Object can't be recorded: convert it to another type")

    def write(codec: str | None) -> bytes:
        return bytes(frame.write_ipc_stream(None, compression=codec or "uncompressed").getvalue())

    return {"names": frame.columns, "rows": len(frame), "arrow": compressed_stream(write, frame.estimated_size())}


def _read_polars(record: _Record) -> Any:
    return import_module("polars").read_ipc_stream(checked_stream(record["arrow"]))


def register_arrays(tags: Tags) -> None:
    def add(name: str, write: Callable[[Any], Any], read: Callable[[Any], Any]) -> None:
        tags.register(name, name, write, read)

    pandas = partial(import_module, "pandas")
    add("numpy.ndarray", _write_array, _read_array)
    for name in _NUMPY_SCALARS:
        add(f"numpy.{name}", _write_array, lambda record: _read_array(record)[()])
    add("pyarrow.Table", _write_table, lambda record: _from_stream(record["arrow"]))
    add("polars.DataFrame", _write_polars, _read_polars)
    add("polars.Series", lambda each: _write_polars(each.to_frame()), lambda record: _read_polars(record).to_series())
    add("pandas.DataFrame", _write_frame, _read_frame)
    add("pandas.Series", _write_series, _read_series)
    for name in _INDEXES:
        add(f"pandas.{name}", _write_index, _read_index)
    add(
        "pandas.RangeIndex",
        lambda index: [index.start, index.stop, index.step, index.name],
        lambda parts: pandas().RangeIndex(*parts[:3], name=parts[3]),
    )
    add(
        "pandas.MultiIndex",
        lambda index: [list(index.levels), list(index.codes), list(index.names)],
        lambda parts: pandas().MultiIndex(*parts[:2], names=parts[2]),
    )
    add(
        "pandas.Categorical",
        lambda values: [values.codes, values.categories, values.ordered],
        lambda parts: pandas().Categorical.from_codes(*parts[:3]),
    )
    for name in ("Timestamp", "Timedelta", "Period", "Interval"):
        add(f"pandas.{name}", _write_pandas_scalar, lambda record: _read_columns(record)[0].iloc[0])
    add("pandas.NAType", str, lambda _: pandas().NA)
    add("pandas.NaTType", str, lambda _: pandas().NaT)
