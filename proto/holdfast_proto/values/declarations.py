"""The syntax of a declaration, which tells the reader of an input for which parameters and types it was written.

A declaration consists of parts with semicolons between them::

    *order        the shape of the body; if it is empty, `InputCommandMessage.shape` applies
    7c01e2aa      a digest of the sender's types; empty if a node has described the version in use instead
    order=record  each parameter whose `Form` is not plain JSON
    +             `END_OF_HEAD`
    ,force=false  each parameter whose default is a scalar
    :Order        each class, and after it
    .rebate=0     each of its fields, with its default if it has one
    [Point=x,y    each class that is written as an array, with the order of its fields
    @extra=**     each parameter that is ``*args`` or ``**kwargs``
    ^Order.scan   each field whose type has bytes, and without a class each such parameter that has no form
    %Order,scan   each field whose bytes are written as the text that they spell, and not as base64
    #5e1f09c3     a digest of the code that validates the types, if they have any
    &2            the number of sets in the types, which the digest does not tell from lists
    /Card,Voucher each union of several classes
    <Gold,Card    each of its members that is a subclass of another
    >text         the form in which the sender reads the result, if its type has only text or only bytes
    !Veto,Vote    each of its members that has the fields of a later one, which therefore can't be written
    ?             the marks `ANSWERED`, `FOR_ANY_READER` and `UNLISTED_FIELDS`

A message has a declaration for each of its classes, whose name is the shape, with `NEXT_CLASS` between them.
The shape of a result has the names of its outermost classes, with commas between.

Inputs are stored with this text, so its syntax must not change. Readers ignore the parts that they don't know.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence, Set
from enum import StrEnum
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import quote, unquote

from holdfast_proto.protocol_pb2 import InputCommandMessage
from holdfast_proto.values.readings import ALL_REQUIRED, ONE_VALUE
from holdfast_proto.values.schemas import concealed, records_of

SEPARATOR = ";"
END_OF_HEAD = ";+"
"""The SDK of 0.10.0 compares a whole declaration with its own, which ends here. So it is shown nothing after this."""
ANSWERED = ";?"
"""A client waits for the result, so it is told if the version in use can't read the input."""
FOR_ANY_READER = ";~"
"""The input was not written for its handler, whose classes may be narrower on purpose, as those of a subscriber."""
UNLISTED_FIELDS = ";*"
"""The classes have too many fields to list, so every member counts as a field without a default."""
RESULT_AS_TEXT, RESULT_AS_BYTES, RESULT_AS_BASE64 = ";>text", ";>bytes", ";>bytes64"
"""The forms of a result. The last begins with the second, so that one search finds both."""
NEXT_CLASS = ";|"
CLASSES_KEYWORD = "x-classes"
"""In the schema of a wait for a message: the `releases_of` the classes that it reads."""
FIELDS_CHARACTERS_MAX = 4_096
"""The longest list of fields, which is stored with every input. It holds about 300."""
UNIONS_CHARACTERS_MAX = 2_048
"""The longest list of unions, so that a declaration with the longest list of fields stays within the next limit."""
DECLARATION_CHARACTERS_MAX = 8_192
"""The longest declaration that a node takes from a sender, since it caches them."""
_DEFAULT, _CLASS, _FIELD, _ARRAY, _VARIADIC, _BYTES, _VALIDATORS, _UNION, _BASE, _SETS, _SPELLED = ",:.[@^#/<&%"
_TWINS = "!"
_DIGEST = re.compile(r"(?<=;)[0-9a-f]{8}(?=;|$)")


class Form(StrEnum):
    """How an argument is written."""

    JSON = "json"
    RAW = "raw"  # Bytes as they are.
    BASE64 = "base64"  # Bytes as a JSON string.
    RECORD = "record"  # A JSON object whose members are the fields of a class, so that no data can choose their names.


class Field(NamedTuple):
    type: str
    name: str
    default: str  # As in `NewerField`.


class Declaration(NamedTuple):
    shape: str
    digest: str
    forms: Mapping[str, str]
    """By name, the `Form` of each parameter that is not plain JSON."""
    defaults: Mapping[str, str]
    """By name, the default of each parameter, as in `Field`."""
    fields: frozenset[Field]
    arrays: frozenset[tuple[str, tuple[str, ...]]]
    """The name and the fields of each class that is written as an array."""
    variadics: Mapping[str, str]
    """By name, the stars of each parameter that has any."""
    with_bytes: frozenset[tuple[str, str]]
    """The class and the name of each field whose type has bytes. A parameter in plain JSON has no class."""
    validators: str
    sets: str
    has_details: bool
    """Whether the sender would have declared the four above. That of 0.10.0 does not, and neither does a node."""
    is_answered: bool
    is_for_any_reader: bool
    has_unlisted_fields: bool
    unions: frozenset[frozenset[str]]
    """The names of the classes in each union that has several."""
    bases: frozenset[tuple[str, ...]]
    """The name of each member of a union that is a subclass of another member, and the name of that."""
    twins: frozenset[tuple[str, ...]]
    """The name of each member of a union whose JSON can't be told from that of a later member, and the name of that."""
    spelled: frozenset[tuple[str, str]]
    """The class and the name in JSON of each field whose bytes are written as the text that they spell."""

    @property
    def types(self) -> tuple[object, ...]:
        """A value that is equal for two declarations that accept and read the same bodies."""
        return self.digest, self.arrays, self.validators, self.variadics, self.sets, self.spelled, self.twins

    @property
    def only_name(self) -> str:
        """The name of the only parameter; empty if there are none or several, or if the name is unknown."""
        return self.shape[len(ONE_VALUE) :] if self.shape.startswith(ONE_VALUE) else ""

    @property
    def class_name(self) -> str:
        """The name of a message's class."""
        return unquote(self.shape)

    def fields_of(self, kind: str) -> frozenset[str]:
        """Return the names of a class's fields. The title of a generic has its arguments."""
        return frozenset(each.name for each in self.fields if each.type.partition("[")[0] == kind)


class Written(NamedTuple):
    """What a sender has said about its input. Each text is empty if it has not."""

    shape: str = ""
    declaration: str = ""
    is_one_way: bool = False
    start_declaration: str = ""  # For the run that the message may start.

    @staticmethod
    def of(text: str) -> Written:
        """Return it for a one-way message whose sender has given one text: a declaration, or only a shape."""
        shape, is_declared, _ = text.partition(SEPARATOR)
        return Written(shape, text if is_declared else "", is_one_way=True)


def form_parts(forms: Mapping[str, Form]) -> str:
    return "".join(f"{SEPARATOR}{name}={form}" for name, form in forms.items() if form is not Form.JSON)


def default_parts(defaults: Mapping[str, str]) -> str:
    """``defaults`` has the JSON of each."""
    return "".join(f"{SEPARATOR}{_DEFAULT}{name}={concealed(each)}" for name, each in defaults.items())


def field_parts(schema: str) -> str:
    """Return the parts that list the classes in a JSON schema, and their fields."""
    parts: list[str] = []
    for kind, fields in records_of(schema).types.items():
        parts.append(_CLASS + quote(kind))
        parts += (f"{_FIELD}{quote(name)}={concealed(each)}".removesuffix("=") for name, each in fields.items())
    text = "".join(SEPARATOR + part for part in parts)
    return text if len(text) <= FIELDS_CHARACTERS_MAX else UNLISTED_FIELDS


def member_parts(schema: str, kinds: Set[str]) -> str:
    """Like `field_parts`, but only for these classes, and without defaults."""
    records = (each for each in records_of(schema).types.items() if each[0].partition("[")[0] in kinds)
    parts = ((_CLASS + quote(kind), *(_FIELD + quote(name) for name in fields)) for kind, fields in records)
    return "".join(SEPARATOR + part for each in parts for part in each)


def spelled_parts(fields: Iterable[tuple[str, str]]) -> str:
    return "".join(f"{SEPARATOR}{_SPELLED}{quote(kind)},{quote(name)}" for kind, name in sorted(set(fields)))


def array_parts(arrays: Iterable[tuple[str, Iterable[str]]]) -> str:
    return "".join(f"{SEPARATOR}{_ARRAY}{quote(kind)}={','.join(names)}" for kind, names in arrays)


def union_parts(unions: Iterable[Iterable[str]], bases: Iterable[Iterable[str]], twins: Iterable[Iterable[str]]) -> str:
    """The arguments are as in `Declaration`."""
    parts = {_UNION + ",".join(map(quote, sorted(each))) for each in unions}
    parts |= {_BASE + ",".join(map(quote, each)) for each in bases}
    parts |= {_TWINS + ",".join(map(quote, each)) for each in twins}
    return "".join(SEPARATOR + part for part in sorted(parts))


def detail_parts(
    variadics: Mapping[str, str], with_bytes: Iterable[tuple[str, str]], validators: str, sets: int
) -> str:
    """The arguments are as in `Declaration`."""
    parts = [f"{_VARIADIC}{name}={stars}" for name, stars in variadics.items()]
    parts += (f"{_BYTES}{quote(kind)}.{name}" for kind, name in sorted(with_bytes))
    parts += [_VALIDATORS + validators] if validators else []
    parts += [f"{_SETS}{sets}"] if sets else []
    return "".join(SEPARATOR + part for part in parts)


@lru_cache(maxsize=1_024)
def parse_declaration(text: str, shape: str = "") -> Declaration:
    """Any text can be parsed. ``shape`` applies if the text has none."""
    own_shape, *parts = text.split(SEPARATOR)
    forms: dict[str, str] = {}
    defaults: dict[str, str] = {}
    fields: set[Field] = set()
    arrays: set[tuple[str, tuple[str, ...]]] = set()
    variadics: dict[str, str] = {}
    with_bytes: set[tuple[str, str]] = set()
    kind = validators = sets = ""
    for name, _, value in (part.partition("=") for part in parts[1:]):
        if name.startswith(_CLASS):
            kind = unquote(name[1:])
        elif name.startswith(_FIELD):
            fields.add(Field(kind, unquote(name[1:]), value))
        elif name.startswith(_ARRAY):
            arrays.add((unquote(name[1:]), tuple(value.split(","))))
        elif name.startswith(_DEFAULT):
            defaults[name[1:]] = value
        elif name.startswith(_VARIADIC):
            variadics[name[1:]] = value
        elif name.startswith(_BYTES):
            owner, _, member = name[1:].rpartition(".")
            with_bytes.add((unquote(owner), member))
        elif name.startswith(_VALIDATORS):
            validators = name[1:]
        elif name.startswith(_SETS):
            sets = name
        elif value:
            forms[name] = value
    marks = {SEPARATOR + part for part in parts[1:]}
    # A sender of 0.10.0 with ``on_misfit="wait"`` has a class, and lists no fields.
    is_earlier = text.endswith(END_OF_HEAD) and Form.RECORD in forms.values()
    return Declaration(
        shape=own_shape.removeprefix(ALL_REQUIRED) if own_shape or "".join(parts[:1]) else shape,
        digest="".join(parts[:1]),
        forms=forms,
        defaults=defaults,
        fields=frozenset(fields),
        arrays=frozenset(arrays),
        variadics=variadics,
        with_bytes=frozenset(with_bytes),
        validators=validators,
        sets=sets,
        has_details=bool("".join(parts[:1])) and not marks.isdisjoint((END_OF_HEAD, FOR_ANY_READER)),
        is_answered=ANSWERED in marks,
        is_for_any_reader=FOR_ANY_READER in marks,
        has_unlisted_fields=UNLISTED_FIELDS in marks or is_earlier,
        unions=frozenset(map(frozenset, _name_lists(parts[1:], _UNION))),
        bases=frozenset(_name_lists(parts[1:], _BASE)),
        twins=frozenset(_name_lists(parts[1:], _TWINS)),
        spelled=frozenset((each[0], each[-1]) for each in _name_lists(parts[1:], _SPELLED)),
    )


def _name_lists(parts: Iterable[str], mark: str) -> list[tuple[str, ...]]:
    return [tuple(map(unquote, part[1:].split(","))) for part in parts if part.startswith(mark)]


def classes_of_message(text: str) -> list[Declaration]:
    """Return the declaration of each class in a message. One without a name describes the sender's whole type."""
    return [parse_declaration(each) for each in text.split(NEXT_CLASS) if each]


def writer_among(classes: Iterable[Declaration], members: Set[str]) -> Declaration | None:
    """Return the class of a message that has written a JSON object with these members, if one has."""
    fields = ((each.fields_of(each.class_name), each) for each in classes if each.shape)
    fitting = [(len(own), each) for own, each in fields if own <= members and bool(own) == bool(members)]
    return max(fitting, key=lambda pair: pair[0])[1] if fitting else None


def lacked_fields(senders: Iterable[Declaration], readers: Iterable[Declaration]) -> list[Field]:
    """Return the fields that the senders' classes have, and the readers' classes of the same names do not."""
    known = {field[:2] for each in readers for field in each.fields}
    return [field for each in senders for field in each.fields if field[:2] not in known]


def releases_of(classes: Iterable[Declaration]) -> dict[str, list[str]]:
    """Return, by the name of each class, what identifies its types. Several classes may have one name."""
    releases: dict[str, list[str]] = {}
    for each in classes:
        releases.setdefault(each.shape, []).append(_release_of(each))
    return releases


def is_other_release(sender: Declaration, releases: Mapping[str, list[str]]) -> bool:
    """Return whether a message's class has the name of one of its reader's classes, and other types."""
    return sender.shape in releases and _release_of(sender) not in releases[sender.shape]


def is_from_other_release(classes: Sequence[Declaration], releases: Mapping[str, list[str]]) -> bool:
    """Return whether a message has a class of another release, or a new one that shares a union with a reader's."""
    read = set(map(unquote, releases))
    rivals = {name for each in classes for union in each.unions if not union.isdisjoint(read) for name in union}
    return any(is_other_release(each, releases) or each.class_name in rivals - read for each in classes)


def _release_of(declaration: Declaration) -> str:
    layout = array_parts(sorted(declaration.arrays)) + spelled_parts(declaration.spelled)
    layout += union_parts((), (), declaration.twins)
    return declaration.digest + layout + declaration.validators + declaration.sets


def digests_in(joined: str) -> set[str]:
    """Return the digests of several declarations with `SEPARATOR` between them, as a batch has."""
    return set(_DIGEST.findall(joined))


def declaration_in(entry: InputCommandMessage) -> str:
    return entry.declaration + entry.declaration_rest


def declaration_fields(text: str, *, is_one_way: bool = False) -> bytes:
    """Return the encoded fields that add a declaration to an Input command; nothing for one that is too long."""
    return _declaration_fields(text, is_one_way) if 0 < len(text) <= DECLARATION_CHARACTERS_MAX else b""


@lru_cache(maxsize=1_024)
def _declaration_fields(text: str, is_one_way: bool) -> bytes:
    head, end, rest = text.partition(END_OF_HEAD) if is_one_way else ("", "", text)
    return InputCommandMessage(declaration=head + end, declaration_rest=rest).SerializeToString()
