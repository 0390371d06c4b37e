"""Reads the state that a value keeps in C, such as that of a protobuf message, a Polars table or a random generator.

It asks the value what it would pickle. A class may leave state out of that, so only for some libraries does it prove
that nothing has changed. The state never leaves the process, and nothing is ever built from it.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256
from os import DirEntry
from struct import Struct
from typing import Any, cast

from holdfast._handler.sameness.fingerprint import BYTES_PER_MEMBER, Fingerprint, Reader
from holdfast._handler.sameness.mutable_data import class_of, nature_of_class, wraps_file
from holdfast._values.classes.handles import has_only_attributes, is_own_class, package_of

_PICKLING_METHODS = ("__getstate__", "__reduce__", "__reduce_ex__")
_SIZES = ("nbytes", "estimated_size")
"""Arrays and tables tell their size by one of these, so a huge one is never serialised."""
_PICKLED_WHOLE = frozenset(("builtins", "google", "numpy", "pandas", "polars", "pyarrow", "random"))
"""The packages whose objects are known to pickle all of their data."""
_HEAP_TYPE = 1 << 9  # in ``__flags__``. Extensions in Rust call their module "builtins" too, but have this flag.


class OpaqueReader(Reader):
    is_complete = True
    """False if it has read an object that may have further state."""

    def read(self, value: Any) -> Fingerprint:
        """Keep only the constants, because each reading creates the containers of a pickled state anew."""
        if (found := super().read(value)) is None:
            return None
        self.members_left -= sum(len(each) for each in found if type(each) is bytes) // BYTES_PER_MEMBER
        return [*map(self._essence, found)]

    def _essence(self, value: Any) -> Any:
        if type(value) is bytes:
            return sha256(value).digest()
        return value if nature_of_class(class_of(value), self._app) == "constant" else class_of(value)

    def _opaque_state(self, value: Any) -> list[Any]:
        try:
            return super()._opaque_state(value)
        except (TypeError, AttributeError):  # The latter is for the objects of pandas that are no tables.
            if wraps_file(value):  # Pickling would load it, as it does an image.
                raise
        if hasattr(class_of(value), "hexdigest"):
            return [value.digest()]
        for name in _SIZES:
            size: Any = getattr(value, name, 0)
            size = cast("Any", size() if callable(size) else size)
            self._count(int(size) // BYTES_PER_MEMBER)
        kind = class_of(value)
        if _PICKLED_WHOLE.isdisjoint(map(package_of, kind.__mro__[:-1])) or is_own_class(kind, {self._app}):
            self.is_complete = False
        reduced = value.__reduce_ex__(4)
        return [*reduced[1:3], *(list(members or ()) for members in reduced[3:5])]


@lru_cache(maxsize=4_096)
def is_read_by_attributes(kind: Any, app: str) -> bool:
    """Return whether a class only looks opaque. That includes the application's, whose code must not be run."""
    if hasattr(kind, "__del__") or not has_only_attributes(kind):
        return False
    return is_own_class(kind, {app}) or all(getattr(kind, name) is getattr(object, name) for name in _PICKLING_METHODS)


def is_immutable(value: Any) -> bool:
    """Judge a value that can't be read by Python's conventions: it is hashed by its content, or is its own copy."""
    kind = class_of(value)
    if kind in (Struct, DirEntry) or (kind.__module__ == "builtins" and not kind.__flags__ & _HEAP_TYPE):
        return True
    try:
        return hash(value) not in (object.__hash__(value), id(value)) or value.__copy__() is value
    except Exception:  # noqa: BLE001 - it has no hash or no copy
        return False
