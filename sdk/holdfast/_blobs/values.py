"""The files in which blobs hold Python values.

A text is UTF-8, a table is a compressed Arrow file (Feather), and plain data is JSON, so other programs can read them.
What those forms would change is written with its classes, like the result of a step.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from contextlib import suppress
from functools import reduce
from importlib import import_module
from io import BytesIO
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

import msgspec

from holdfast._values.classes.arrays import import_arrow
from holdfast._values.classes.declared import classes_in, is_instance
from holdfast._values.classes.objects import is_data_class
from holdfast._values.classes.results import CLASSES_MARK, ClassSerde
from holdfast._values.classes.table import TAGS
from holdfast._values.classes.tags import Records, library_name
from holdfast._values.parts import PLAIN, parts_of
from holdfast.errors import InvalidValue
from holdfast.serde import serde_for

_ARROW_MARK = b"ARROW1"
_INDEX = "__index_level_0__"
_NULLABLE = {"int64": "Int64", "uint64": "UInt64"}
_NONE = CLASSES_MARK + b"null"
_TAG = b'{"$":'
_ARROW, _PANDAS, _POLARS = "pyarrow.Table", "pandas.DataFrame", "polars.DataFrame"
_OBJECTS_IN_ARROW = ("string", "bytes", "date", "decimal", "boolean", "empty")
"""pandas' words for the columns of Python objects that Arrow gives back. It would turn lists into arrays, for one."""


def write_value(value: Any) -> bytes:
    """Raises InvalidValue."""
    kind, file = library_name(value.__class__), BytesIO()
    if value.__class__ is str:
        return str.encode(value)
    if kind == _POLARS and import_module("polars").Object not in value.dtypes:
        level = import_module("polars").CompatLevel.oldest()  # Arrow can't convert its newer string types for pandas.
        value.write_ipc(file, compression="zstd", compat_level=level)
        return file.getvalue()
    if (table := value if kind == _ARROW else _from_pandas(value) if kind == _PANDAS else None) is not None:
        ipc = import_arrow().ipc
        options = ipc.IpcWriteOptions(compression="zstd", unify_dictionaries=True)
        with ipc.new_file(file, table.schema, options=options) as writer:
            writer.write_table(table)
        return file.getvalue()
    data = ClassSerde(value.__class__).serialize(value, masks=True)
    if _TAG not in data and value is not None:  # JSON's null would be a text too.
        with suppress(msgspec.DecodeError):  # JSON has no NaN.
            return bytes(msgspec.json.decode(data.removeprefix(CLASSES_MARK), type=msgspec.Raw))
    return data


def _from_pandas(frame: Any) -> Any:
    """Return the frame as a table, or None if that would lose something."""
    arrow, infer = import_arrow(), import_module("pandas.api.types").infer_dtype
    has_names = infer(frame.columns) == "string" and frame.columns.is_unique
    if not has_names or frame.attrs or getattr(frame.index, "freq", None) is not None:
        return None
    if any(each.dtype == object and infer(each) not in _OBJECTS_IN_ARROW for each in _columns_and_index(frame)):
        return None
    try:
        table = _as_table(frame)
        sample = _to_pandas(_as_table(frame.head(1)))
    except (arrow.ArrowException, TypeError, ValueError):  # Arrow lacks a type, such as complex numbers.
        return None
    before, after = ([(each.name, each.dtype) for each in _columns_and_index(one)] for one in (frame, sample))
    return table if before == after else None


def _as_table(frame: Any) -> Any:
    """By default, an index of consecutive ids would be only metadata, which other libraries ignore."""
    return import_arrow().Table.from_pandas(frame, preserve_index=any(frame.index.names) or None)


def _columns_and_index(frame: Any) -> list[Any]:
    return [*(column for _, column in frame.items()), *map(frame.index.get_level_values, range(frame.index.nlevels))]


def _to_pandas(table: Any) -> Any:
    frame = table.to_pandas().copy()  # Arrow's memory is read-only.
    described: Any = table.schema.pandas_metadata or {"columns": ()}
    for name in (each["field_name"] for each in described["columns"] if each["numpy_type"] == "object"):
        if name in frame.columns and frame[name].dtype != object:
            frame[name] = import_module("pandas").Series(table[name].to_numpy(), frame.index, dtype=object)
    for name, column in zip(table.column_names, table.columns, strict=True) if not described["columns"] else ():
        if column.null_count and (nullable := _NULLABLE.get(str(column.type))):  # Floats would round large ids.
            frame[name] = column.to_pandas(
                types_mapper={column.type: import_module("pandas").api.types.pandas_dtype(nullable)}.get
            )
    return frame


def read_value(data: bytes, hint: Any, *, is_trusted: bool) -> Any:
    """``is_trusted`` says that a step has written the file. Raises InvalidValue, or any error of a table's library."""
    if get_origin(hint) in (Union, UnionType) and NoneType in get_args(hint):
        if data == _NONE:
            return None
        hint = reduce(lambda one, other: one | other, (each for each in get_args(hint) if each is not NoneType))
    if hint is str:
        return data.decode()
    if isinstance(hint, type) and library_name(hint) in (_ARROW, _PANDAS, _POLARS):
        return _read_table(data, library_name(hint), is_trusted)
    if data.startswith(CLASSES_MARK):
        return _read_classes(data, hint, is_trusted)
    return serde_for(hint).deserialize(data.removeprefix(BOM_UTF8))


def _read_table(data: bytes, kind: str, is_trusted: bool) -> Any:
    if data.startswith(CLASSES_MARK):
        frame = _read_classes(data, import_module("pandas").DataFrame, is_trusted)
        if kind == _PANDAS:
            return frame
        table = _as_table(frame)
    elif not data.startswith(_ARROW_MARK):
        raise InvalidValue("it is not an Arrow file; for Parquet or CSV, pass blob.path() to the library's reader")
    elif kind == _POLARS:
        return _without_row_numbers(import_module("polars").read_ipc(data))
    else:
        table = import_arrow().ipc.open_file(data).read_all()
        table.validate(full=not is_trusted)
    if kind == _POLARS:
        return _without_row_numbers(import_module("polars").from_arrow(table))
    return table if kind == _ARROW else _to_pandas(table)


def _without_row_numbers(frame: Any) -> Any:
    """Drop the column in which Arrow keeps the unnamed index of a filtered pandas table."""
    return frame.drop(_INDEX) if _INDEX in frame.columns and frame[_INDEX].dtype.is_integer() else frame


def _is_recorded_by_name(kind: Any) -> bool:
    return kind not in PLAIN and TAGS.writer(kind, Records.STEP) is None and is_data_class(kind)


def _read_classes(data: bytes, hint: Any, is_trusted: bool) -> Any:
    """Anyone may have uploaded a named file. So it can't choose other classes, or pass by their validation."""
    value, declared = ClassSerde(hint).deserialize(data), tuple(filter(_is_recorded_by_name, classes_in(hint)))
    for kind in () if is_trusted else {part.__class__ for part in parts_of(value)}:
        if _is_recorded_by_name(kind) and not issubclass(kind, declared):
            raise InvalidValue(f"it holds a {kind.__name__}, which that type does not declare")
    fits = is_instance(value, hint, lambda scalar, wanted: False)
    if fits and (is_trusted or not declared):
        return value
    try:
        serde = serde_for(hint)
    except InvalidValue:
        if fits:
            return value
        raise InvalidValue(f"it holds a {value.__class__.__name__}") from None
    return serde.deserialize(serde.serialize(value))
