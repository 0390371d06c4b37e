"""The manual's Python code compiles and runs. tests/system/manual/test_documents.py runs the code that needs a node."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.repository.documents import CODE, DOCUMENTS, MARKS, Block, blocks, handlers, output_of

ALL = [block for document in DOCUMENTS for block in blocks(document)]


@pytest.mark.parametrize("block", ALL, ids=lambda block: block.place)
def test_the_mark_of_a_block_is_valid(block: Block) -> None:
    assert block.mark in MARKS, f"{block.place}: unknown mark {block.mark!r}"
    assert block.mark != "skip" or len(block.argument) > 10, f"{block.place}: a skipped block needs a reason"
    if block.mark not in ("", "output"):
        assert block.language in CODE, f"{block.place}: {block.language} can't be {block.mark}"


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: document.name)
def test_handlers_of_a_document_can_be_defined(document: Path) -> None:
    exec(compile(handlers(document), document.name, "exec", dont_inherit=True), {"__name__": "__document__"})  # noqa: S102 - the repository's own text


@pytest.mark.slow
@pytest.mark.parametrize(
    "block", [b for b in ALL if b.language == "python" and b.mark in ("", "file")], ids=lambda block: block.place
)
def test_python_runs(block: Block, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Code under ``if __name__ == "__main__"`` is left to tests/system. A document's files may import each other."""
    for file in blocks(block.document):
        if file.mark == "file":
            (tmp_path / file.argument).write_text(file.text)
    monkeypatch.syspath_prepend(str(tmp_path))
    exec(compile(block.text, block.place, "exec", dont_inherit=True), {"__name__": "__document__"})  # noqa: S102 - the repository's own text


@pytest.mark.parametrize("block", [b for b in ALL if b.mark == "engine"], ids=lambda block: block.place)
def test_programs_with_an_engine_run(block: Block, capsys: pytest.CaptureFixture[str], tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = handlers(block.document) + "\n" + block.text
    exec(compile(text, block.place, "exec", dont_inherit=True), {"__name__": "__document__"})  # noqa: S102 - the repository's own text
    if shown := output_of(block):
        assert capsys.readouterr().out.split() == shown.text.split(), shown.place


@pytest.mark.parametrize("block", [b for b in ALL if b.mark == "client"], ids=lambda block: block.place)
def test_client_programs_compile(block: Block) -> None:
    compile(block.text, block.place, "exec")
