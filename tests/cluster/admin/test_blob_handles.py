"""Handles are found as the SDK and other clients write them, and nothing else is taken for one."""

import json
from dataclasses import asdict

import pytest
from pydantic import BaseModel

from holdfast import Blob
from holdfast._values.classes.results import ClassSerde
from holdfast.serde import serde_for
from holdfast_cluster.admin.blob_handles import SHOWN_MAX, describe_blobs

TALK = Blob('uploads/"é" {1}.wav', 1536, "a" * 64)
LINE = f"{TALK.name} (1.5 KiB)"


class Album(BaseModel):
    notes: str
    tracks: list[Blob[str]]


@pytest.mark.parametrize("serde", [serde_for, ClassSerde])
def test_nested_handles_are_found_once_each(serde):
    album = Album(notes="n" * 5000, tracks=[TALK, Blob("cover.png"), TALK])
    assert describe_blobs(serde(Album).serialize(album)) == [LINE, "cover.png (size unknown)"]


def test_the_layout_of_the_json_does_not_matter():
    assert describe_blobs(json.dumps(asdict(TALK), indent=2, sort_keys=True).encode()) == [LINE]


@pytest.mark.parametrize(
    "value",
    [
        {"name": "Ada"},
        {"name": "shirt", "size": 40},
        asdict(TALK) | {"url": "/talk"},
        asdict(TALK) | {"size": "large"},
        asdict(TALK) | {"sha256": "pending"},
        asdict(TALK) | {"name": "\ud800"},
        json.dumps(asdict(TALK)),
    ],
)
def test_other_json_is_no_blob(value):
    assert describe_blobs(json.dumps(value).encode()) == []


def test_the_lines_are_printable_and_bounded():
    lines = describe_blobs(json.dumps([asdict(TALK) | {"name": f"\x1b[2J\n{each}"} for each in range(99)]).encode())
    assert (len(lines), lines[-1]) == (SHOWN_MAX + 1, "and more")
    assert all(map(str.isprintable, lines))
    assert describe_blobs(b'{"name":"\xff","size":1,"sha256":null}') == []
