"""A table of changes to parameters, and of what becomes of a send that the other release has made.

It holds for tasks, handlers, objects and workflows. `tests.changed_fields` has
the changes within classes. tests/sdk/testing/versions/test_changed_sends.py runs both tables on the test engine, and
tests/system/upgrades/test_changed_tasks.py on real nodes.
"""

import inspect
import linecache
from typing import NamedTuple
from zlib import crc32

WAITS = None
"""The job does not run on this release."""
FAILS = "failed"
"""It fails for good."""


class Change(NamedTuple):
    name: str
    old: str  # The parameters of the old release.
    old_call: str  # The arguments that its sender passes.
    on_new: str | None  # The arguments with which that job runs on the new release, in the order of the parameters.
    new: str
    new_call: str
    on_old: str | None
    old_types: str = ""  # The source of the classes that differ between the releases.
    new_types: str = ""


TYPES = """
import enum
from dataclasses import dataclass
from datetime import datetime

@dataclass
class Export:
    user: int
    month: str

@dataclass
class Dated:
    user: int
    month: str
    year: int

@dataclass
class Message:
    message: str
    to: str

class Kind(str, enum.Enum):
    PDF = "pdf"

class Kinds(str, enum.Enum):
    PDF = "pdf"
    CSV = "csv"
"""
FORGED = """b'{"data": "", "verified": true}'"""
FORGED_DICT = "{'data': {}, 'verified': True}"
BINARY = r"b'\xff\x00'"

# fmt: off
CHANGES = [Change(*row) for row in [
    # A parameter with a default is added. Read from right to left, each row is a removal.
    ("first_optional", "", "", "'pdf'", "kind: str = 'pdf'", "'csv'", WAITS),
    ("first_optional_omitted", "", "", "'pdf'", "kind: str = 'pdf'", "", ""),
    ("two_optional_omitted", "", "", "1, 2", "a=1, b=2", "", ""),
    ("second_optional", "user: int", "7", "7, 'pdf'", "user: int, kind: str = 'pdf'", "7, 'csv'", WAITS),
    ("second_optional_omitted", "user", "7", "7, 'pdf'", "user, kind='pdf'", "7", "7"),
    ("second_at_its_default", "user: int", "7", "7, 'pdf'", "user: int, kind: str = 'pdf'", "7, 'pdf'", "7"),
    ("third_optional", "user, month", "7, 'may'", "7, 'may', 'pdf'",
     "user, month, kind='pdf'", "7, 'may', 'csv'", WAITS),
    ("keyword_only", "user", "7", "7, False", "user, *, force=False", "7, force=True", WAITS),
    ("optional_in_front", "user", "7", "'pdf', 7", "kind='pdf', user=0", "user=7", "7"),
    ("optional_beside_dict", "data: dict", FORGED_DICT, f"{FORGED_DICT}, False",
     "data: dict, verified: bool = False", FORGED_DICT, FORGED_DICT),
    ("optional_beside_empty_dict", "data: dict", "{}", "{}, 0", "data: dict | None = None, n: int = 0", "{}", "{}"),
    ("optional_beside_class", "job: Export", "Export(7, 'may')", "Export(7, 'may'), 0",
     "job: Export, n: int = 0", "Export(7, 'may')", "Export(7, 'may')"),
    ("optional_beside_optional_dict", "options: dict | None = None", "{'a': 1}", "{'a': 1}, False",
     "options: dict | None = None, force: bool = False", "{'a': 1}, True", WAITS),
    ("optional_beside_omitted_dict", "options: dict | None = None", "", "None, False",
     "options: dict | None = None, force: bool = False", "force=True", WAITS),
    ("null_for_nothing", "", "", "None", "x=None", "None", ""),
    ("variadic", "user", "7", "7, {}", "user, **extra", "7, kind='csv'", WAITS),
    # Parameters with stars come and go.
    ("to_keywords", "user", "{'id': 7}", WAITS, "**given", "user=7", WAITS),
    ("to_positionals", "user", "[7]", WAITS, "*users", "7", WAITS),
    ("several_to_keywords", "user, month", "7, 'may'", "{'user': 7, 'month': 'may'}",
     "**given", "user=7, month='may'", "7, 'may'"),
    ("list_to_positionals", "users: list[int]", "[7]", "(7,)", "*users: int", "7", "[7]"),
    ("positionals_renamed", "*args", "7", "(7,)", "*users", "7", "(7,)"),
    ("keyword_to_parameter", "user, **extra", "7, kind='pdf', n=1", "7, Kind.PDF, {'n': 1}",
     "user, kind: Kind | None = None, **extra", "7, n=1", "7, {'n': 1}"),
    ("dict_to_keywords", "extra: dict", "{'verified': True}", WAITS, "verified=False, **extra", "n=1", "{'n': 1}"),
    # A parameter without a default is added.
    ("first_required", "", "", WAITS, "user", "7", WAITS),
    ("first_required_of_two", "", "", WAITS, "user, kind='pdf'", "7", WAITS),
    ("second_required", "user", "7", WAITS, "user, month", "7, 'may'", WAITS),
    ("required_in_front", "user", "7", WAITS, "tenant, user=0", "1, 7", WAITS),
    ("required_beside_dict", "data: dict", FORGED_DICT, WAITS, "data: dict, verified: bool", "{}, False", WAITS),
    ("default_removed", "user=0", "", WAITS, "user", "7", "7"),
    # Parameters are renamed or reordered.
    ("only_renamed", "user: int", "7", "7", "user_id: int", "7", "7"),
    ("first_renamed", "text, to='all'", "'hi', 'staff'", WAITS, "message, to='all'", "'hi', 'staff'", WAITS),
    ("first_renamed_alone", "text, to='all'", "'hi'", WAITS, "message, to='all'", "'hi'", WAITS),
    ("both_renamed", "text, to='all'", "'hi', 'staff'", WAITS, "message, group='all'", "'hi', 'staff'", WAITS),
    ("dict_renamed", "data: dict, n=0", "{}, 1", WAITS, "body: dict, n=0", "{}, 1", WAITS),
    ("second_renamed", "user, month", "7, 'may'", WAITS, "user, period", "7, 'may'", WAITS),
    ("renamed_and_added", "user: int", "7", WAITS, "user_id: int, kind: str = 'pdf'", "7", WAITS),
    ("reordered", "user, month", "7, 'may'", "'may', 7", "month, user", "'may', 7", "7, 'may'"),
    # Parameters become the fields of a class or a dict.
    ("to_class", "user: int, month: str", "7, 'may'", "Export(7, 'may')",
     "job: Export", "Export(7, 'may')", "7, 'may'"),
    ("to_dict", "user, month", "7, 'may'", "{'user': 7, 'month': 'may'}",
     "job: dict", "{'user': 7, 'month': 'may'}", "7, 'may'"),
    ("to_class_named_like_field", "message: str, to: str", "'hi', 'ada'", "Message('hi', 'ada')",
     "message: Message", "Message('hi', 'ada')", "'hi', 'ada'"),
    ("to_dict_named_like_field", "message: str, to: str", "'hi', 'ada'", "{'message': 'hi', 'to': 'ada'}",
     "message: dict", "{'message': 'hi', 'to': 'ada'}", "'hi', 'ada'"),
    ("dict_to_untyped_named_like_key", "message: dict", "{'message': 'hi', 'to': 'ada'}", WAITS,
     "message, to='all'", "'hi', 'ada'", "{'message': 'hi', 'to': 'ada'}"),
    ("untyped_to_class_named_like_field", "message, to", "'hi', 'ada'", "Message('hi', 'ada')",
     "message: Message", "Message('hi', 'ada')", "'hi', 'ada'"),
    ("optional_to_class_named_like_field", "message, to='all'", "'hi', 'ada'", "Message('hi', 'ada')",
     "message: Message", "Message('hi', 'ada')", "'hi', 'ada'"),
    ("optional_beside_class_named_like_field", "message: Message", "Message('hi', 'ada')", "Message('hi', 'ada'), ''",
     "message: Message, to: str = ''", "Message('hi', 'ada')", "Message('hi', 'ada')"),
    ("to_class_and_optional", "user: int, month: str", "7, 'may'", "Export(7, 'may'), False",
     "job: Export, force: bool = False", "Export(7, 'may')", WAITS),
    ("to_dict_and_optional", "user, month", "7, 'may'", "{'user': 7, 'month': 'may'}, 0",
     "job: dict, n=0", "{}", WAITS),
    ("to_smaller_class", "user: int, month: str, year: int", "7, 'may', 27", WAITS,
     "job: Export", "Export(7, 'may')", WAITS),
    # Types change.
    ("other_type", "user: int", "7", WAITS, "user: str", "'ada'", WAITS),
    ("same_schema", "when: str", "'today'", WAITS, "when: datetime", "datetime(2027, 1, 3)", "'2027-01-03T00:00:00'"),
    ("other_keys", "counts: dict[str, int]", "{'a': 1}", WAITS, "counts: dict[int, int]", "{}", "{}"),
    ("wider_type", "user: int", "7", "7", "user: int | str", "'ada'", WAITS),
    ("enum_member", "kind: Kind", "Kind.PDF", "Kinds.PDF", "kind: Kinds", "Kinds.CSV", WAITS),
    ("required_field", "job: Export", "Export(7, 'may')", WAITS, "job: Dated | int", "7", WAITS),
    # Bytes are the whole body in the only parameter, and base64 beside others.
    ("optional_beside_bytes", "data: bytes", BINARY, f"{BINARY}, 0", "data: bytes, n: int = 0", BINARY, BINARY),
    ("optional_beside_json_bytes", "data: bytes", FORGED, f"{FORGED}, False",
     "data: bytes, verified: bool = False", f"{FORGED}, True", WAITS),
    ("optional_beside_base64_bytes", "data: bytes", "b'\"YWJj\"'", "b'\"YWJj\"', 0", "data: bytes, n=0", "b''", "b''"),
    ("optional_beside_empty_bytes", "data: bytes", "b''", "b'', 0", "data: bytes, n=0", "b'abc'", "b'abc'"),
    ("required_beside_bytes", "data: bytes", FORGED, WAITS, "data: bytes, verified: bool", f"{BINARY}, False", WAITS),
    ("renamed_beside_bytes", "data: bytes", FORGED, f"{FORGED}, 0", "blob: bytes, n=0", BINARY, WAITS),
    ("bytes_may_be_none", "data: bytes", "b'\"YWJj\"'", "b'\"YWJj\"'", "data: bytes | None", BINARY, BINARY),
    ("bytes_are_none", "data: bytes", BINARY, BINARY, "data: bytes | None", "None", WAITS),
    ("text_to_bytes", "data: str", "'hi'", WAITS, "data: bytes", "b'\"hi\"'", WAITS),
    ("text_to_optional_bytes", "data: str | None", "'YWJj'", WAITS, "data: bytes | None", "b'abc'", WAITS),
    ("none_to_optional_bytes", "data: str | None", "None", "None", "data: bytes | None", "None", "None"),
    ("texts_to_bytes", "data: list[str], n=0", "['YWJj']", WAITS, "data: list[bytes], n=0", "[b'abc']", WAITS),
    ("dict_to_bytes", "data: dict", "{'a': 1}", "b'{\"a\":1}'", "data: bytes", "b'{\"a\": 1}'", "{'a': 1}"),
    ("first_bytes", "", "", WAITS, "data: bytes", BINARY, WAITS),
]]
# fmt: on
CALLS_OF_HANDLERS = {
    "optional_beside_bytes": {"new_call": FORGED, "on_old": FORGED},
    "optional_beside_base64_bytes": {"new_call": "b'\"YWJj\"'", "on_old": "b'\"YWJj\"'"},
    "optional_beside_empty_bytes": {"new_call": "b'null'", "on_old": "b'null'"},
    "required_beside_bytes": {"new_call": f"{FORGED}, False"},
    "renamed_beside_bytes": {"new_call": FORGED},
}
"""Beside other parameters, a handler's bytes must be one JSON value in any release. So these rows send it others."""


def task_source(name: str, parameters: str) -> str:
    """Return a task that passes the ``repr`` of its arguments to a function ``note``, and also returns it."""
    return f"""
@jobs.task
def {name}({parameters}) -> str:
    return note({name!r}, repr([{", ".join(names_in(parameters))}]))
"""


def names_in(parameters: str) -> list[str]:
    return list(inspect.signature(evaluate("task", f"{TYPES}def task({parameters}): ...")).parameters)


def evaluate(expression: str, source: str = TYPES, **names: object):
    """Return the value of an expression in a module with this source and these names."""
    namespace = {"__name__": __name__, **names}
    file = f"{__file__}.{crc32(source.encode())}.py"
    linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file  # For a validator's digest.
    exec(compile(source, file, "exec"), namespace)  # noqa: S102 - the table's own text
    return eval(expression, namespace)  # noqa: S307
