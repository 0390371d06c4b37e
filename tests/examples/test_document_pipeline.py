"""The document pipeline gives the same files whatever is killed, and leaves nothing else but temporary blobs."""

import struct

import pytest
from obstore.store import LocalStore

from benchmarks.features.documents import run
from examples.documents import app, model
from holdfast import RetryableError, TerminalError
from holdfast.testing import Engine


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_BLOBS", str(tmp_path))
    return LocalStore(tmp_path)


def files(store, prefix):
    return {file["path"]: bytes(store.get(file["path"]).bytes()) for file in store.list(prefix).collect()}


def vectors_of(text):
    vectors = model.embed([text[start : start + 1000] for start in range(0, len(text), 1000)])
    return b"".join(struct.pack("<384f", *vector) for vector in vectors)


async def test_each_document_is_indexed_or_rejected_over_several_rounds(store, monkeypatch):
    monkeypatch.setattr(app, "ROUND_DOCUMENTS_MAX", 2)
    texts = {
        "a/b.txt": "tea",
        "a.txt": "",
        "café #1 [50%].md": "€".join(map(str, range(40_000))),
        "d": "\r\n",
        "z": "z",
    }
    for name, text in texts.items():
        store.put(f"documents/{name}", text.encode("utf-8-sig" if text else "utf-8"))
    store.put("documents/damaged", b"x" * 300_000 + b"\xff")
    store.put("documents/e\\f", b"no blob has such a name")
    for outdated in ("vectors/damaged.f32", "rejected/z.txt"):
        store.put(outdated, b"from an earlier run")
    async with Engine(app.services) as engine:
        assert await engine.call(app.index["k"]) == await engine.call(app.progress["k"]) == app.Progress(5, 232, 2)
    assert files(store, "vectors") == {f"vectors/{name}.f32": vectors_of(text) for name, text in texts.items()}
    assert sorted(files(store, "rejected")) == ["rejected/damaged.txt", "rejected/e\\f.txt"]


async def test_a_run_opens_a_bounded_number_of_documents_and_publishes_none_when_it_is_cancelled(store, monkeypatch):
    def unavailable(passages):
        raise RetryableError("the quota is used up", retry_after=3600)

    monkeypatch.setattr(model, "embed", unavailable)
    for number in range(20):
        store.put(f"documents/{number}", b"tea")
    async with Engine(app.services) as engine:
        handle = await engine.send(app.index["k"])
        await engine.advance("1m")
        assert len(files(store, "scratch")) == app.OPEN_DOCUMENTS_MAX
        await handle.cancel()
        with pytest.raises(TerminalError, match="cancelled"):
            await handle.result()
        await engine.settle()
    assert files(store, None) == files(store, "documents") | files(store, "scratch")


@pytest.mark.slow(20)
@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", [(200, 9)])
@pytest.mark.long
def test_kills_of_app_and_node_change_no_output_and_repeat_only_running_requests(size, tmp_path):
    megabytes, kills = size
    calm, killed = (run(tmp_path / str(count), megabytes, nodes=1, kills=count) for count in (0, kills))
    assert (killed.progress, killed.files) == (calm.progress, calm.files)
    assert len(calm.files) == calm.progress.documents
    assert calm.progress.passages >= megabytes * 1_000
    assert killed.requests <= calm.requests + kills * app.OPEN_DOCUMENTS_MAX
