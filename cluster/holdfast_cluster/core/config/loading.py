"""Loads a `Config` from a TOML file, the environment and flags, with precise errors for invalid values."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Collection, Mapping
from datetime import time
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from types import NoneType
from typing import Any, get_args, get_type_hints

import msgspec

from holdfast_cluster.core.config.config import Config, Section
from holdfast_cluster.core.config.origins import normalize_origins
from holdfast_cluster.core.config.rules import checked_webhook_url, normalize_members, refused
from holdfast_proto.network.store_url import tidy_store_url
from holdfast_proto.notation import text
from holdfast_proto.notation.quantity import (
    BadQuantity,
    format_duration,
    format_size,
    parse_duration,
    parse_size,
    plain_digits,
)

ENVIRONMENT_PREFIX = "HOLDFAST_"
MISSPELT_RATIO = 0.9
"""An environment variable at least this similar to a setting's variable is reported as a typo."""


_TOKEN = re.compile(r"hf_[a-z0-9-]+_[\w-]+")
"""Matches a token given where the path of the tokens file belongs, so that it can be masked in the error."""
_URL_SECRET = re.compile(r"(?<=://)[^:/@]*:.*(?=@)|(?<=\?)\w+=[^'\"]*")
"""Matches the password or the query of a URL, which may hold credentials."""
_SECRET_KEY = re.compile("alert|hook", re.IGNORECASE)
"""Matches the webhook's setting, even if it is misspelt. Any part of that URL may be its secret."""


class ConfigError(Exception):
    """An invalid setting. The message names the key, the value, its source and the allowed values."""

    def __init__(self, key: str, value: object, where: str, allowed: str) -> None:
        value = None if _SECRET_KEY.search(key) else value
        shown = key if value is None else f"{key} = {_URL_SECRET.sub('…', _TOKEN.sub('hf_…', repr(value)))}"
        super().__init__(f"{where}: {shown}: {allowed}")
        self.key = key
        self.value = value
        self.allowed = allowed


class Key(msgspec.Struct, frozen=True):
    """The description of one setting. ``kind`` is duration, size, integer, number, text, or the list of choices."""

    name: str
    section: str
    field: str
    kind: str
    default: str
    allowed: str
    meaning: str
    hint: Any  # the field's type, with all annotations
    form: str  # for a string, a key of `_FORMS`, or empty

    @property
    def variable(self) -> str:
        return ENVIRONMENT_PREFIX + self.name.replace(".", "_").upper()


def describe() -> tuple[Key, ...]:
    """Return all settings, in the order of the documentation."""
    return tuple(_keys().values())


def load(
    path: Path | str | None = None,
    env: Mapping[str, str] | None = None,
    overrides: Mapping[str, object] | None = None,
    defaults: Mapping[str, object] | None = None,
    secret_variables: Collection[str] = (),
) -> Config:
    """Build a validated configuration. Raises ConfigError.

    ``overrides`` maps keys to the values of flags, as strings or typed; None means that the flag was not given.
    ``defaults`` has the same form and replaces the defaults of `Config`. ``env`` defaults to the process's environment.
    An error about one of the ``secret_variables`` shows no part of its value.
    """
    values: dict[str, dict[str, object]] = {}
    for name, value in (defaults or {}).items():
        _set(values, _known(name, value, "default"), value, f"default of {name}")
    if path is not None:
        _read_file(Path(path), values)
    _read_environment(os.environ if env is None else env, values, secret_variables)
    for name, value in (overrides or {}).items():
        if value is not None:
            key = _known(name, value, "flag")
            _set(values, key, value, f"flag {name}")
    config = msgspec.convert(values, Config)
    refusal = refused(config)
    if refusal is not None:
        is_secret = _keys()[refusal.key].variable in secret_variables
        raise ConfigError(refusal.key, None if is_secret else refusal.value, "flags, environment and file", refusal.why)
    return config


def _read_file(path: Path, values: dict[str, dict[str, object]]) -> None:
    try:
        document = parse_toml(text.read(path))
    except OSError as error:
        raise ConfigError(
            str(path), value=None, where="configuration file", allowed=f"can't be read: {error.strerror}"
        ) from error
    except text.Unreadable as error:
        raise ConfigError(str(path), value=None, where="configuration file", allowed=str(error)) from error
    for section, table in document.items():
        if not isinstance(table, dict):
            _known(section, table, str(path))
            raise AssertionError("a key outside of a section is not known")
        for name, value in table.items():
            key = _known(f"{section}.{name}", value, str(path))
            _set(values, key, value, str(path))


def parse_toml(document: str) -> dict[str, Any]:
    """Raises Unreadable."""
    try:
        return tomllib.loads(document)
    except RecursionError:
        raise text.Unreadable("is not TOML: nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        for number, line in enumerate(document.splitlines(), 1):
            if found := _TYPOGRAPHIC_CHARACTERS.search(line.partition("#")[0]):
                why = f"line {number} has {found[0]!r} (U+{ord(found[0]):04X}), which only looks like what is meant"
                raise text.Unreadable(f"is not TOML: {why}") from None
        advice = "; strings need quotes, and true and false are lower case" if "Invalid value" in str(error) else ""
        raise text.Unreadable(f"is not TOML: {error}{advice}") from None


_TYPOGRAPHIC_CHARACTERS = re.compile(r"[\u2018-\u201f\u00a0\u200b\u2010-\u2015\uff1d]")
"""The quotes, spaces and dashes that word processors and web pages substitute for ASCII ones."""


def _read_environment(env: Mapping[str, str], values: dict[str, dict[str, object]], secret: Collection[str]) -> None:
    """Read settings from the environment, refusing unknown variables of a section and likely typos.

    Other variables that start with HOLDFAST_ belong to the SDK, the CLI or the app.
    """
    by_variable = {key.variable: key for key in describe()}
    sections = tuple(f"{ENVIRONMENT_PREFIX}{section.upper()}_" for section in Config.__struct_fields__)
    for variable, value in env.items():
        key = by_variable.get(variable)
        if key is not None:
            _set(values, key, value, f"environment variable {variable}", is_secret=variable in secret)
        elif variable.startswith(sections) or _is_misspelt(variable, by_variable):
            shown = None if variable in secret else value
            raise ConfigError(variable, shown, "environment", f"no such setting{_advice(variable, by_variable)}")


def _known(name: str, value: object, where: str) -> Key:
    key = _keys().get(name)
    if key is None:
        raise ConfigError(name, value, where, f"no such setting{_advice(name, _keys())}")
    return key


def _is_misspelt(variable: str, known: Mapping[str, object]) -> bool:
    return variable.startswith(ENVIRONMENT_PREFIX) and bool(get_close_matches(variable, known, 1, MISSPELT_RATIO))


def _advice(name: str, known: Mapping[str, object]) -> str:
    close = get_close_matches(name, list(known), n=1)
    return f"; did you mean {close[0]}? If not, remove it" if close else "; remove it"


def _set(values: dict[str, dict[str, object]], key: Key, value: object, where: str, *, is_secret: bool = False) -> None:
    try:
        plain = _plain(key, value)
        values.setdefault(key.section, {})[key.field] = msgspec.convert(
            plain, key.hint, strict=not isinstance(value, str)
        )
    except (BadQuantity, text.Unreadable, msgspec.ValidationError, UnicodeEncodeError) as error:
        if is_secret:  # The error's own text may quote a part of the value.
            raise ConfigError(key.name, None, where, f"must be {key.allowed}") from None
        if isinstance(error, UnicodeEncodeError):  # The command explains it.
            raise
        why = f"must be {key.allowed}" if isinstance(error, msgspec.ValidationError) else str(error)
        raise ConfigError(key.name, value, where, why) from None


_BOOLEANS = {"yes": "true", "on": "true", "no": "false", "off": "false"}
_CHOICE_ALIASES = {"warn": "warning"}
"""Aliases of choices; Python's logging accepts both spellings."""


def _plain(key: Key, value: object) -> object:
    """Convert a string or a typed TOML value to the setting's type. Raises BadQuantity or Unreadable."""
    if key.form in ("members", "origins") and isinstance(value, list):
        return _FORMS[key.form](",".join(map(str, value)))
    if isinstance(value, time):
        value = str(value)  # TOML parses an unquoted 00:15:00 as a time.
    if not isinstance(value, str):
        if key.kind in ("duration", "size"):
            example = "500ms, 60s, 15m" if key.kind == "duration" else "64KiB, 32MiB"
            raise BadQuantity(f"a unit is missing: {example}")
        if key.kind == "number" and type(value) is int:
            return float(value)
        if key.kind == "integer" and type(value) is float and value.is_integer():
            return int(value)  # Some tools write every number as a float.
        return value
    value = text.strip_input(value)
    match key.kind:
        case "duration":
            return parse_duration(value)
        case "size":
            return parse_size(value)
        case "text":
            return _FORMS[key.form](value) if key.form and value else value
        case "integer" | "number":
            return plain_digits(value)
        case "true or false":
            return _BOOLEANS.get(value.lower(), value.lower())
        case _:
            return _CHOICE_ALIASES.get(value.lower(), value.lower())


_FORMS = {
    "path": text.file_path,
    "host": text.host_name,
    "address": text.host_port,
    "members": normalize_members,
    "origins": normalize_origins,
    "backup url": tidy_store_url,
    "webhook url": checked_webhook_url,
}


# ---------------------------------------------------------------- the keys


@cache
def _keys() -> dict[str, Key]:
    found: dict[str, Key] = {}
    for section, kind in get_type_hints(Config).items():
        assert issubclass(kind, Section), f"{section} is not a section"
        for field, hint in get_type_hints(kind, include_extras=True).items():
            key = _key(section, field, hint, kind.__struct_defaults__[kind.__struct_fields__.index(field)])
            found[key.name] = key
    return found


def _key(section: str, field: str, hint: Any, default: Any) -> Key:
    base, *notes = get_args(hint)
    meta: list[msgspec.Meta] = [note for note in notes if isinstance(note, msgspec.Meta)]
    for part in get_args(base):  # Annotated below Optional: Port | None
        meta += [note for note in get_args(part)[1:] if isinstance(note, msgspec.Meta)]
    name, kind, show = _kind(field, base)
    meaning = next((note.description for note in meta if note.description), None)
    assert meaning, f"{section}.{name} has no description"
    form = next((note.extra["form"] for note in meta if note.extra), "")
    allowed = _ALLOWED.get(form) or _allowed(kind, meta, show)
    shown = "" if default is None else show(default)
    return Key(
        name=f"{section}.{name}",
        section=section,
        field=field,
        kind=kind,
        default=shown,
        allowed=allowed,
        meaning=meaning,
        hint=hint,
        form=form,
    )


def _kind(field: str, base: Any) -> tuple[str, str, Any]:
    """Return a field's key name, its kind, and the function that formats its values."""
    if field.endswith("_ms"):
        return field.removesuffix("_ms"), "duration", format_duration
    if field.endswith("_bytes"):
        return field.removesuffix("_bytes"), "size", format_size
    choices = [choice for choice in get_args(base) if isinstance(choice, str)]
    if choices:
        return field, " or ".join(choices), str
    types = {base, *get_args(base)} - {NoneType}
    if float in types:
        return field, "number", str
    if bool in types:
        return field, "true or false", lambda value: str(value).lower()
    return field, "text" if str in types else "integer", str


_ALLOWED = {
    "path": "a path",
    "backup url": "an s3://, gs://, az:// or file:// URL",
    "webhook url": "an https:// or http:// URL",
    "host": "a host name or IP address",
    "address": "host:port",
    "members": "name=host:port, …",
}


def _allowed(kind: str, meta: list[msgspec.Meta], show: Any) -> str:
    for note in meta:
        if note.ge is not None and note.le is not None:
            return f"a {kind} from {show(note.ge)} to {show(note.le)}".replace("a integer", "an integer")
        if note.title is not None:
            return note.title
        if note.min_length:
            return f"a {kind} that is not empty"
    return kind
