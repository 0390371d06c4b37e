"""`holdfast log`: append, read, follow and trim from a shell. The node's one log is shared by the tests."""

from __future__ import annotations

import json

import pytest

from tests.cluster.real_node import RealNode


@pytest.fixture
def tail(real: RealNode) -> int:
    """The next offset."""
    found = real.json("log", "find-tail")["tail_offset"]
    assert isinstance(found, int)
    return found


def test_records_are_appended_and_read_back(real: RealNode, tail: int) -> None:
    assert real.done("log", "append", "hello", "world") == f"appended 2 at offsets {tail} to {tail + 1}"
    assert real.done("log", "append", "!") == f"appended 1 at offset {tail + 2}"
    assert real.done("log", "read", "--from", str(tail)).splitlines() == ["hello", "world", "!"]
    lines = real.done("log", "read", "--from", str(tail + 1), "--offsets", "--limit", "1").splitlines()
    assert lines == [f"{tail + 1}\tworld"]
    read = real.json("log", "read", "--from", str(tail + 1))
    assert read == {
        "log": 0,
        "records": [{"offset": tail + 1, "value": "world"}, {"offset": tail + 2, "value": "!"}],
        "tail_offset": tail + 3,
    }


def test_lines_of_stdin_are_records(real: RealNode, tail: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast_cluster.cli.data.log.BATCH_RECORDS", 7)
    monkeypatch.setattr("holdfast_cluster.cli.data.log.READ_BYTES", 100)
    lines = [f"line {number}" for number in range(100)] + ["", "the last has no end"]
    assert real.done("log", "append", input="\n".join(lines)) == f"appended 102 at offsets {tail} to {tail + 101}"
    shown = real.cli("log", "read", "--from", str(tail)).out
    assert shown.split("\n")[:-1] == lines
    assert real.done("log", "append", input="") == "appended 0"


@pytest.mark.parametrize("read_bytes", [1, 1_000])
def test_a_mark_and_crlf_are_not_part_of_the_records(
    real: RealNode, tail: int, monkeypatch: pytest.MonkeyPatch, read_bytes: int
) -> None:
    monkeypatch.setattr("holdfast_cluster.cli.data.log.READ_BYTES", read_bytes)
    real.done("log", "append", input="\ufeffZoë\r\n\r\n\ufeff10%\r20%\r\nlast\r".encode())
    assert real.done("log", "append", input="\ufeff".encode()) == "appended 0"
    records = real.json("log", "read", "--from", str(tail))["records"]
    assert [each["value"] or "" for each in records] == ["Zoë", "", "10%\r20%", "last"]


def test_lines_that_end_with_cr_alone_do_not_become_one_record(real: RealNode) -> None:
    done = real.cli("log", "append", input=b"Ada\rBob\r")
    assert (done.code, "LF or CRLF" in done.err) == (2, True), done.err


@pytest.mark.parametrize(("encoding", "line"), [("cp1252", 3), ("utf-16", 1), ("utf-16-le", 1)])
def test_nothing_is_appended_of_a_file_that_is_not_utf_8(
    real: RealNode, tail: int, monkeypatch: pytest.MonkeyPatch, encoding: str, line: int
) -> None:
    monkeypatch.setattr("holdfast_cluster.cli.data.log.READ_BYTES", 4)
    done = real.cli("log", "append", input="Ada\nBob\nZoë\n".encode(encoding))
    assert (done.code, f"line {line} of the input is not UTF-8: save it as UTF-8" in done.err) == (2, True), done.err
    assert real.json("log", "read", "--from", str(tail))["records"] == []


def test_truncated_output_is_reported(real: RealNode, tail: int) -> None:
    real.done("log", "append", "a", "b", "c")
    result = real.cli("log", "read", "--from", str(tail), "--limit", "2")
    assert result.out.splitlines() == ["a", "b"]
    assert f"continues to offset {tail + 2}" in result.err


def test_the_same_command_again_appends_nothing(real: RealNode, tail: int, key: str) -> None:
    command = ("log", "append", "--producer", key, "--sequence", "0", "a", "b")
    assert real.json(*command) == {"log": 0, "count": 2, "offsets": [[tail, tail + 1]]}
    assert real.json(*command)["offsets"] == [[tail, tail + 1]]
    assert real.json("log", "find-tail", "--producer", key) == {
        "log": 0, "first_offset": 0, "tail_offset": tail + 2, "leader": "node-1", "next_sequence": 2,
    }  # fmt: skip
    result = real.cli("log", "append", "--producer", key, "--sequence", "5", "x")
    assert (result.code, "the next one is 2" in result.err) == (1, True)
    assert real.cli("log", "append", "--producer", key, "x").code == 2
    result = real.cli("log", "append", "--producer", key, "--sequence", "0", "a", "x", "y")
    assert (result.code, result.out, "resume after sequence 1" in result.err) == (1, "", True)


def test_tail_starts_at_an_offset_and_stops_after_a_count(real: RealNode, tail: int) -> None:
    real.done("log", "append", "a", '{"b": 1}')
    follow = ("log", "tail", "--from", str(tail), "--count", "2")
    assert real.done(*follow, "--offsets").splitlines() == [f"{tail}\ta", f'{tail + 1}\t{{"b": 1}}']
    documents = [json.loads(line) for line in real.done(*follow, "--json").splitlines()]
    assert documents == [{"offset": tail, "value": "a"}, {"offset": tail + 1, "value": {"b": 1}}]


def test_find_tail_shows_offsets_leader_and_sequence(real: RealNode, tail: int, key: str) -> None:
    shown = real.done("log", "find-tail", "--local", "--producer", key).splitlines()
    assert [line.split("  ")[0] for line in shown] == ["first offset", "tail offset", "leader", "next sequence"]
    assert shown[3].endswith("0 (unknown producer)")


def test_errors_have_an_exit_code_and_name_the_cause(real: RealNode, tail: int) -> None:
    for arguments, code, expected in (
        (("append", "--log", "9", "x"), 3, "there is no log 9; there are logs 0 to 0"),
        (("read", "--from", "99999999"), 1, f"the next record gets offset {tail}"),
        (("trim", "99999999", "--yes"), 1, f"the next record gets offset {tail}"),
        (("trim", "0", "--json"), 2, "needs --yes"),
    ):
        result = real.cli("log", *arguments)
        assert (result.code, result.out) == (code, "")
        assert expected in result.err


def test_trim_asks_first(real: RealNode) -> None:
    result = real.cli("log", "trim", "0", input="n\n")
    assert (result.code, "nothing was trimmed" in result.err) == (1, True)
    assert real.done("log", "trim", "0", input="y\n") == "log 0 starts at offset 0"
    assert real.json("log", "trim", "0", "--yes") == {"log": 0, "first_offset": 0}
