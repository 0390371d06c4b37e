"""What `Blob.put` accepts, and what comes back."""

import errno
import io
import json
import math
import os
import tempfile
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from http.client import HTTPResponse, IncompleteRead
from importlib import import_module
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pydantic
import pytest

from holdfast import Blob, Endpoint, Service, TerminalError, UsageError
from holdfast._blobs.local_copies import PREFIX
from holdfast._blobs.media_types import headers_for
from holdfast._blobs.stores import MemoryStore
from holdfast._blobs.transfer import Access
from holdfast._values.classes.objects import build, whole_state


@dataclass
class Line:
    day: date


class Amount(pydantic.BaseModel):
    cents: pydantic.PositiveInt


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_BLOBS", str(tmp_path))


@pytest.mark.parametrize(
    ("value", "hint"),
    [
        ("classes:ü", str),
        ({"$": [1, None]}, dict),
        ([math.inf], list[float]),
        ({1: Decimal("1.50")}, dict[int, Decimal]),
        ([Line(date(2026, 1, 2))], list[Line]),
        (Amount(cents=1), Amount),
        (b"classes:1", None),
        ("null", str | None),
        (None, str | None),
    ],
)
def test_a_value_comes_back(value, hint):
    Blob.put(value, "value")
    assert Blob("value").read(hint) == value


def test_plain_data_is_json():
    assert Blob(Blob.put({"a": [1]}, "a.json").name).read() == b'{"a":[1]}'


@pytest.mark.parametrize(
    ("value", "hint"), [([Line(date.min)], list), (Amount.model_construct(cents=-1), Amount), (b"{", dict)]
)
def test_an_uploaded_file_cannot_choose_its_classes_or_skip_their_validation(value, hint):
    with pytest.raises(TerminalError) as raised:
        Blob.put(value, "upload").read(hint)
    assert raised.value.code == 422


@pytest.mark.slow
def test_tables_come_back_unchanged_and_are_arrow_files_where_that_allows_it():
    pandas, polars, arrow = map(import_module, ("pandas", "polars", "pyarrow"))
    plain = pandas.DataFrame(
        {"n": [1, 2], "text": ["a", None], "day": [date.min, None], "at": pandas.Timestamp(0, tz="UTC")}
    )
    plain = plain.assign(kind=pandas.Categorical(["b", "a"]), old=pandas.Series([None, "x"], dtype=object))
    in_arrow = [plain, plain.set_index(["n", "kind"]), plain.iloc[1:], plain[["n"]].iloc[:0]]
    others = [plain.assign(tags=[[1], []]), plain.assign(bins=pandas.cut(plain.n, 2)), pandas.DataFrame([[1j]])]
    others.append(plain.set_index(pandas.date_range("2026", periods=2)))
    for number, frame in enumerate([*in_arrow, *others]):
        blob = Blob.put(frame, str(number))
        pandas.testing.assert_frame_equal(blob.read(), frame)
        assert blob.read(bytes).startswith(b"ARROW1") or number >= len(in_arrow)
    for table in (polars.DataFrame({"n": [7] * 100_000}), arrow.table({"n": [7] * 100_000})):
        blob = Blob.put(table, "table", overwrite=True)
        assert blob.size < 80_000
        assert blob.read().equals(table)
        assert blob.read(pandas.DataFrame).n.sum() == 700_000
    tags = {"tags": [["a"], ["b"]]}
    assert list(Blob.put(polars.DataFrame(tags), "tags").read(pandas.DataFrame | None).tags[1]) == ["b"]
    for columns in (tags, {"n": [1, 2]}):
        blob = Blob.put(pandas.DataFrame(columns, index=[3, 9]), "table", overwrite=True)
        assert blob.read(polars.DataFrame).to_dict(as_series=False) == columns
    indexed = pandas.DataFrame({"n": [5, 6]}, index=pandas.RangeIndex(101, 103, name="id"))
    assert Blob.put(indexed, "indexed").read(polars.DataFrame)["id"].to_list() == [101, 102]
    assert (
        Blob.put(polars.DataFrame({"id": [2**53 + 1, None]}), "ids").read(pandas.DataFrame).id.tolist()[0] == 2**53 + 1
    )


def test_a_stream_that_has_lost_its_start_is_refused():
    source = io.BytesIO(b"content")
    stream = SimpleNamespace(read=source.read, tell=source.tell)
    assert Blob.put(stream, "first").size == 7
    with pytest.raises(UsageError, match="read already"):
        Blob.put(stream, "second")


def test_a_broken_download_is_not_stored(tmp_path):
    received = io.BytesIO(b"HTTP/1.1 200 OK\r\ncontent-length: 1000\r\n\r\nabc")
    (response := HTTPResponse(SimpleNamespace(makefile=lambda mode: received))).begin()
    with pytest.raises(IncompleteRead):
        Blob.put(response, "download")
    assert not (tmp_path / "download").exists()


def test_an_agents_record_keeps_the_type_of_a_handle():
    Blob.put([1], "numbers")
    state = json.dumps(whole_state(Blob[list[int]]("numbers"), lambda attribute: True))
    assert build(Blob, json.loads(state)).read() == [1]


def test_a_file_that_was_just_written_is_stored_whole():
    with tempfile.NamedTemporaryFile() as named, tempfile.SpooledTemporaryFile() as spooled:
        for file in (io.BytesIO(), named, spooled):
            file.write(b"whole")
            assert Blob.put(file, "file").read() == b"whole"


@pytest.mark.parametrize(
    "content", [__file__, io.StringIO(""), Blob("other"), object()], ids=["path", "text", "blob", "object"]
)
def test_content_that_could_be_misread_is_refused(content, tmp_path):
    with pytest.raises(UsageError):
        Blob.put(content, "name")
    assert not (tmp_path / "name").exists()


@pytest.mark.parametrize("seed", range(20))
def test_encoded_pieces_are_found_however_the_store_cuts_them(seed):
    rng, store = Random(seed), MemoryStore()
    access = Access(
        store, "scratch/folder", lambda piece: piece.hex().encode(), lambda piece: bytes.fromhex(piece.decode())
    )
    pieces = [rng.randbytes(rng.randint(1, 200)) for _ in range(rng.randrange(5))]
    blob = access.write_temporary(pieces, 0, file_name="", is_value=False)
    file = io.BytesIO(b"".join(store.read(blob.name)))
    store.write(blob.name, iter(lambda: file.read(rng.choice((1, 3, 500))), b""))
    assert list(access.read(blob)) == pieces


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs Linux")
def test_a_full_disk_is_named(monkeypatch, tmp_path):
    blob, real = Blob.put(b"content", "a"), Path.open
    monkeypatch.setattr(
        Path, "open", lambda path, mode: real(Path("/dev/full"), "wb") if mode == "xb" else real(path, mode)
    )
    for use, place in ((lambda: blob.keep("b"), str(tmp_path)), (blob.path().__enter__, "TMPDIR")):
        with pytest.raises(OSError, match=f"disk is full.*{place}") as raised:
            use()
        assert raised.value.errno == errno.ENOSPC


async def test_a_starting_worker_removes_only_the_local_copies_of_dead_processes(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    for name in (f"{PREFIX}dead", "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "file").touch()
    (tmp_path / f"{PREFIX}link").symlink_to("other")
    service = Service("service")

    @service.handler
    async def idle(ctx) -> None: ...

    with Blob.put(b"content", "a").path() as living:
        endpoint = Endpoint([service])
        await endpoint.start("127.0.0.1:0")
        await endpoint.stop()
        assert [each.exists() for each in (living, tmp_path / "other/file", tmp_path / f"{PREFIX}dead")] == [
            True,
            True,
            False,
        ]
    assert not living.parent.exists()


def test_a_name_cannot_be_that_of_a_folder():
    Blob.put(b"", "uploads/7")
    with pytest.raises(IsADirectoryError, match="folder"):
        Blob.put(b"", "uploads")


def test_a_string_that_names_a_folder_is_refused(tmp_path):
    with pytest.raises(UsageError, match="names a folder"):
        Blob.put(str(tmp_path), "path.txt")
    assert Blob.put("/", "path.txt").read() == "/"


def test_headers_follow_the_last_extension():
    assert headers_for("a.pdf/unknown") == headers_for("data:text/html,a") == {}
    assert headers_for("a.html.PARQUET") == {"Content-Type": "application/vnd.apache.parquet"}
    assert headers_for("#1?.xlsx")["Content-Type"].endswith("spreadsheetml.sheet")
    for name in ("a.htm", "a.svg", "a.xml", "a.xhtml", "a.mht"):
        assert headers_for(name) == {}
