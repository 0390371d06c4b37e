"""The files in which blobs hold Python values.

A text is UTF-8, a table is a compressed Arrow file (Feather), and plain data is JSON, so other programs can read them.
What those forms would change is written with its classes, like the result of a step.

A value has the same file with or without a name, and in every release, so a retry finds its own content. What that
file omits of a temporary table, such as a Decimal's scale, goes into a supplement, which a reader may ignore.
"""

from __future__ import annotations

from contextlib import suppress
from functools import reduce
from importlib import import_module
from io import BytesIO
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

import msgspec

from holdfast._blobs.frames import (
    as_table,
    cell_of_each_class,
    changes_in,
    from_pandas,
    keeps_values,
    restore,
    to_pandas,
    with_timestamps,
)
from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import cached_by_class
from holdfast._values.classes.arrays import import_arrow, storage_of
from holdfast._values.classes.declared import classes_in, is_instance
from holdfast._values.classes.encoding import TAG
from holdfast._values.classes.objects import is_data_class
from holdfast._values.classes.results import CLASSES_MARK, ClassSerde, ResultWriter
from holdfast._values.classes.table import TAGS
from holdfast._values.classes.tags import Records, library_name
from holdfast._values.json import JSON
from holdfast._values.parts import PLAIN, parts_of
from holdfast.errors import InvalidValue
from holdfast.serde import serde_for
from holdfast_proto.notation.text import decode, json_bytes

logger = SdkLogger()

_ARROW_MARK = b"ARROW1"
_INDEX = "__index_level_0__"
_NONE = CLASSES_MARK + b"null"
_TAG = b'{"$":'
_ARROW, _PANDAS, _POLARS = "pyarrow.Table", "pandas.DataFrame", "polars.DataFrame"
_FRAME_WITH_CLASSES = CLASSES_MARK + _TAG + b'"pandas.DataFrame"'


def write_value(value: Any, *, is_named: bool) -> tuple[bytes, bytes]:
    """Return the file and its supplement, which is usually empty. Raises InvalidValue."""
    kind, file = library_name(value.__class__), BytesIO()
    if value.__class__ is str:
        return str.encode(value), b""
    if kind == _POLARS and import_module("polars").Object not in value.dtypes:
        level = import_module("polars").CompatLevel.oldest()  # Arrow can't convert its newer string types for pandas.
        value.write_ipc(file, compression="zstd", compat_level=level)
        return file.getvalue(), b""
    if kind == _ARROW:
        return _write_arrow(value), b""
    if kind == _PANDAS and (table := from_pandas(value)) is not None:
        return _write_frame(value, table, is_named)
    data, supplement = _write_classes(value, is_named)
    if _TAG not in data and value is not None:  # JSON's null would be a text too.
        with suppress(msgspec.DecodeError):  # JSON has no NaN.
            return bytes(msgspec.json.decode(data.removeprefix(CLASSES_MARK), type=msgspec.Raw)), b""
    return data, supplement


@cached_by_class
def _tag_of_cell(kind: Any) -> Any:
    """Return the tag of a class that fills whole columns and is written as a text. It skips a look-up per cell."""
    is_text = library_name(kind) in ("datetime.date", "decimal.Decimal", "pandas.NaTType", "pandas.NAType")
    return TAGS.writer(kind, Records.STEP) if is_text else None


class _ExactWriter(ResultWriter):
    """Also records how pandas stores each column."""

    has_storage = False

    def write_tagged(self, value: Any) -> Any:
        if (row := _tag_of_cell(value.__class__)) is not None:
            return {TAG: row.tag, "value": row.write(value)}
        record = super().write_tagged(value)
        if storage := storage_of(value):
            record["value"]["storage"] = storage
            self.has_storage = True
        return record


def _write_classes(value: Any, is_named: bool) -> tuple[bytes, bytes]:
    """The supplement of a file with classes is read in its place."""
    serde = ClassSerde(value.__class__)
    if is_named:
        return serde.serialize(value, masks=True), b""
    writer = _ExactWriter(serde.declared, masks=True)
    data = CLASSES_MARK + writer.encode(value)
    return (serde.serialize(value, masks=True), data) if writer.has_storage else (data, b"")


def _write_arrow(table: Any) -> bytes:
    ipc, file = import_arrow().ipc, BytesIO()
    options = ipc.IpcWriteOptions(compression="zstd", unify_dictionaries=True)
    with ipc.new_file(file, table.schema, options=options) as writer:
        writer.write_table(table)
    return file.getvalue()


def _write_frame(frame: Any, table: Any, is_named: bool) -> tuple[bytes, bytes]:
    """A frame that Arrow accepts is never refused, even if the classes of its cells can't be recorded."""
    try:
        if not keeps_values(frame, table):
            sample = [frame.head(1), cell_of_each_class(frame)]
            ClassSerde(list).deserialize(_write_classes(sample, is_named)[0])  # Some classes can't be found again.
            return _write_classes(frame, is_named)
        if not is_named and (changes := changes_in(frame, table)):
            data, exact = _write_classes(changes, is_named)
            return _write_arrow(table), exact or data
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001 - the cells' own code may raise anything
        logger.warning("a table is stored as Arrow, which changes some of its cells, because %s", error)
    return _write_arrow(table), b""


def earlier_file(value: Any) -> bytes | None:
    """Return the Arrow file that release 0.7 wrote for a pandas table, even if it lost a value."""
    table = from_pandas(value) if library_name(value.__class__) == _PANDAS else None
    return None if table is None else _write_arrow(table)


def earlier_copy(data: bytes) -> bytes | None:
    """Return `earlier_file` for the value in a temporary file, or None if this process can't read it."""
    try:
        return earlier_file(ClassSerde(Any).deserialize(data)) if data.startswith(_FRAME_WITH_CLASSES) else None
    except InvalidValue:
        return None


def read_value(data: bytes, hint: Any, *, is_trusted: bool, supplement: bytes = b"") -> Any:
    """``is_trusted`` says that a step has written the file. Raises ValueError, or any error of a table's library."""
    if get_origin(hint) in (Union, UnionType) and NoneType in get_args(hint):
        if data == _NONE:
            return None
        hint = reduce(lambda one, other: one | other, (each for each in get_args(hint) if each is not NoneType))
    if hint is str:
        return data.decode() if is_trusted else decode(data, may_hold_nul=True)
    if isinstance(hint, type) and library_name(hint) in (_ARROW, _PANDAS, _POLARS):
        return _read_table(data, library_name(hint), is_trusted, supplement)
    if data.startswith(CLASSES_MARK):
        return _read_classes(supplement or data, hint, is_trusted)
    serde = serde_for(hint)
    return serde.deserialize(json_bytes(data) if serde.content_type == JSON and not is_trusted else data)


def _read_table(data: bytes, kind: str, is_trusted: bool, supplement: bytes) -> Any:
    if data.startswith(CLASSES_MARK):
        frame = _read_classes(supplement or data, import_module("pandas").DataFrame, is_trusted)
        if kind == _PANDAS:
            return frame
        table = as_table(with_timestamps(frame))
    elif not data.startswith(_ARROW_MARK):
        raise InvalidValue("it is not an Arrow file; for Parquet or CSV, pass blob.path() to the library's reader")
    elif kind == _POLARS:
        frame = import_module("polars").read_ipc(data)
        return _without_row_numbers(frame) if not is_trusted or _is_from_pandas(data) else frame
    else:
        table = import_arrow().ipc.open_file(data).read_all()
        table.validate(full=not is_trusted)
    if kind == _POLARS:
        return _without_row_numbers(import_module("polars").from_arrow(table))
    return table if kind == _ARROW else _restored(to_pandas(table), supplement)


def _restored(frame: Any, supplement: bytes) -> Any:
    try:
        return restore(frame, ClassSerde(Any).deserialize(supplement)) if supplement else frame
    except InvalidValue as error:
        logger.warning("a table is read as Arrow, which changes some of its cells, because %s", error)
        return frame


def _is_from_pandas(file: bytes) -> bool:
    """Look for pandas' metadata in an Arrow file's footer. Polars does not show it, and PyArrow may be missing."""
    end = len(file) - len(_ARROW_MARK) - 4
    return b'"index_columns"' in file[end - int.from_bytes(file[end : end + 4], "little") : end]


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
