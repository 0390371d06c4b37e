"""Which values make a failed step need a replay, and which changes a fingerprint notices."""

import asyncio
import io
import logging
import queue
import random
import socket
import tempfile
import threading
from collections import UserDict, deque
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from email.message import EmailMessage
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock
from zipfile import ZipFile

import httpx
import msgspec
import numpy as np
import pandas as pd
import pydantic
import pytest
from werkzeug.datastructures import FileStorage

from holdfast._handler.sameness.fingerprint import (
    BYTES_PER_MEMBER,
    LARGE_MEMBERS_MAX,
    Fingerprints,
    explicit_arguments,
    may_have_changed,
    name_of,
)
from holdfast._handler.sameness.mutable_data import holds_mutable_data
from holdfast._handler.sameness.snapshot import Snapshot
from holdfast._values.classes.handles import retried_in_place


@dataclass(frozen=True)
class Frozen:
    value: Any


class Model(pydantic.BaseModel, extra="allow"):
    amount: int = 1


class Struct(msgspec.Struct):
    amount: int = 1


class Ticket:
    def __init__(self) -> None:
        self.is_open, self.lock, self.itself = True, threading.Lock(), self

    def close(self) -> None:
        self.is_open = False


def load(first: Any = None, second: Any = None) -> None:
    pass


def table() -> pd.DataFrame:
    return pd.DataFrame({"amount": [1.5, None], "day": pd.to_datetime(["2030-01-01", None]), "name": ["a", "b"]})


def large_table() -> pd.DataFrame:
    rows = pd.concat([table()] * 10_000, keys=range(10_000))
    return rows.assign(
        kind=rows.name.astype("category"), units=rows.amount.round().astype("Int64"), at=rows.day.dt.tz_localize("UTC")
    )


def set_last(column: int, value: Any):
    def change(rows: pd.DataFrame) -> None:
        rows.iloc[-1, column] = value

    return change


def fingerprints() -> Fingerprints:
    return Fingerprints("tests", lambda _: False)


def is_data(value: Any) -> set[bool]:
    """Return the answers for all the ways in which a step can hold a value."""
    calls = [(load, [value]), (load, [(1, Frozen(value))]), (partial(load, second=value), []), (lambda: value, [])]
    return {holds_mutable_data(function, arguments, "tests") for function, arguments in calls}


CHANGES = {
    "nested list": (lambda: {"rows": [(1, [2])]}, lambda it: it["rows"][0][1].append(3)),
    "type of a number": (lambda: [1], lambda it: it.append(float(it.pop()))),
    "key": (lambda: {"a": 1}, lambda it: it.update(b=it.pop("a"))),
    "set": (lambda: {1}, set.pop),
    "deque": (lambda: deque([1, 2]), deque.rotate),
    "mapping": (lambda: UserDict(a=1), lambda it: it.update(a=2)),
    "namespace": (SimpleNamespace, lambda it: setattr(it, "amount", 2)),
    "model": (Model, lambda it: setattr(it, "amount", 2)),
    "extra field": (Model, lambda it: setattr(it, "other", 2)),
    "struct": (Struct, lambda it: setattr(it, "amount", 2)),
    "object": (Ticket, Ticket.close),
    "method": (lambda: Ticket().close, lambda it: it()),
    "built-in method": (lambda: [1].pop, lambda it: it()),
    "mail": (EmailMessage, lambda it: it.add_header("To", "ada@example.com")),
    "bytes": (lambda: bytearray(b"ab"), bytearray.reverse),
    "array": (lambda: np.ones((2, 2)).T, lambda it: it.fill(2)),
    "table": (table, lambda it: it.update({"amount": [2.5, 1]})),
    "column names": (table, lambda it: setattr(it, "columns", ["a", "b", "c"])),
    "file": (lambda: io.BytesIO(b"ab"), io.BytesIO.read),
    "upload": (lambda: FileStorage(io.BytesIO(b"ab")), lambda it: it.read()),
    "archive": (lambda: ZipFile(io.BytesIO(), "w"), lambda it: it.writestr("a", "b")),
    "moved item": (lambda: [[1, 2], [3]], lambda it: it[1].insert(0, it[0].pop())),
    "many rows": (lambda: [{"amount": each} for each in range(20_000)], lambda it: it[-1].update(amount=0)),
    "many models": (lambda: [Model() for _ in range(2_000)], lambda it: setattr(it[-1], "amount", 2)),
    "large array": (lambda: np.ones(1_000_000), lambda it: it[-1:].fill(2)),
    "array of objects": (lambda: np.array([{}]), lambda it: it[0].update(a=1)),
    "column": (lambda: table().amount, lambda it: it.fillna(0, inplace=True)),
    "row labels": (table, lambda it: setattr(it, "index", [1, 0])),
    "number in a large table": (large_table, set_last(0, 7.0)),
    "text in a large table": (large_table, set_last(2, "c")),
    "category in a large table": (large_table, set_last(3, "a")),
    "missing value in a large table": (large_table, set_last(4, 1)),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_of_data_is_noticed(name: str) -> None:
    create, change = CHANGES[name]
    value = create()
    assert is_data(value) == {True}
    [argument] = fingerprints().of(explicit_arguments(load, (value,), {}), {})
    assert not may_have_changed(argument, "tests")
    change(value)
    assert may_have_changed(argument, "tests")


def test_data_that_is_large_or_unreadable_counts_as_changed() -> None:
    large = [bytearray(LARGE_MEMBERS_MAX * BYTES_PER_MEMBER), [0] * LARGE_MEMBERS_MAX]
    for value in (*large, iter([1]), random.Random()):
        assert is_data(value) == {True}
        assert may_have_changed(*fingerprints().of(explicit_arguments(load, (value,), {}), {}), "tests")


def test_a_temporary_file_is_compared_by_its_position() -> None:
    with tempfile.NamedTemporaryFile() as file:
        [argument] = fingerprints().of(explicit_arguments(load, (file,), {}), {})
        assert not may_have_changed(argument, "tests")
        file.write(b"a")
        assert may_have_changed(argument, "tests")


@pytest.mark.parametrize("create", [tempfile.NamedTemporaryFile, tempfile.SpooledTemporaryFile])
def test_what_wraps_a_temporary_file_is_data(create: Any) -> None:
    with create() as file, ZipFile(file, "w") as archive:
        assert is_data(archive) == is_data(FileStorage(file)) == {True}


def test_an_attempt_reads_a_limited_amount_of_large_arguments_and_none_that_outlives_it() -> None:
    lasting, large = [0] * 200_000, [0] * 200_000
    attempt = Fingerprints("tests", lambda value: value is lasting)
    are_read = [attempt.take(each) is not None for each in (lasting, large, large, large, [0])]
    assert are_read == [False, True, True, False, True]


@cache
def load_once() -> None:
    pass


def test_constants_and_handles_are_no_data() -> None:
    constants = ["a", Decimal(1), datetime.now(UTC), Path(), frozenset({1}), Ticket, print, load, load_once]
    handles = [mock.MagicMock(), mock.AsyncMock(), threading.Lock(), asyncio.Event(), queue.Queue(), logging.root]
    with httpx.Client() as client, socket.socket() as connection:
        for value in (*constants, *handles, client, client.get, connection):
            assert is_data(value) == {False}, value


def test_a_step_with_a_working_copy_needs_no_replay() -> None:
    function = retried_in_place(lambda rows: None)
    assert not holds_mutable_data(function, [[]], "tests")
    assert fingerprints().of(explicit_arguments(function, ([],), {}), {}) == []


@pytest.mark.parametrize(
    ("function", "names"),
    [(partial(load, []), ["first", "second"]), ([].insert, ["index", "self"]), (lambda *_: None, ["#1"])],
)
def test_arguments_are_named_after_their_parameters(function: Any, names: list[str]) -> None:
    assert [name_of(each, function) for each in fingerprints().of(explicit_arguments(function, ([],), {}), {})] == names


def test_a_snapshot_has_the_attributes_of_a_table() -> None:
    table = pd.DataFrame({"cents": [1]})
    snapshot = Snapshot([load, table], "tests", (), 1_000)
    assert snapshot.is_unchanged()
    table.attrs["scale"] = 100
    assert not snapshot.is_unchanged()
