"""The table `inputs`, and `holdfast invocations list --input`."""

from __future__ import annotations

import json
import sys
import urllib.request

import pytest

from holdfast_cluster.admin.sql.dialect.runtime import fold, lower
from holdfast_cluster.admin.sql.engine import run
from holdfast_cluster.admin.sql.input_search import INPUT_BYTES_MAX, HiddenBy
from holdfast_cluster.admin.sql.scan.input_table import InputText, text_of
from holdfast_cluster.admin.sql.scan.pages import MAY_CONTAIN, Filter, value_test
from holdfast_cluster.cli.invocations import input_search
from holdfast_proto.features.gathering import Item, pack
from holdfast_proto.journal.framing import CODEC_MARK
from holdfast_proto.notation.invocation_filter import quoted
from tests.cluster.real_node import RealNode

VALUES = ("Müller", "100%", "a_b", "O'Brien", 'say "hi"', "C:\\new\\u0041", "ΟΔΟΣ", "名前 🙂", "a\nb", "Straße")


@pytest.mark.parametrize("value", [*VALUES, "\\", '\\"', "\\\\u"])
def test_the_escapes_of_json_are_replaced(value):
    for ensure_ascii in (True, False):
        body = json.dumps({"to": value}, ensure_ascii=ensure_ascii).encode()
        assert text_of(body) == InputText(f'{{"to": "{value}"}}', None)


@pytest.mark.parametrize("ensure_ascii", [True, False])
def test_the_limit_leaves_no_part_of_a_character(ensure_ascii):
    for padding in range(INPUT_BYTES_MAX - 30, INPUT_BYTES_MAX):
        value = "x" * padding + 'ü\\🙂"' * 9
        found = text_of(json.dumps(value, ensure_ascii=ensure_ascii).encode())
        assert found.hidden_by is HiddenBy.LENGTH
        assert len(found.text) > padding
        assert f'"{value}'.startswith(found.text)


@pytest.mark.parametrize(
    ("body", "text", "hidden_by"),
    [
        (b"", "", None),
        (b"x" * INPUT_BYTES_MAX, "x" * INPUT_BYTES_MAX, None),
        (b"[INFO] C:\\new", "[INFO] C:\\new", None),
        (b'"a\\u0000b"', '"a\ufffdb"', None),
        (b"\xff\0ada", "\ufffd\ufffdada", HiddenBy.BINARY),
        (CODEC_MARK + b"ada", None, HiddenBy.CODEC),
        (pack([Item(b'"\\u00fc"'), Item(b"7")]), '"ü"\n7', None),
        (pack([Item(CODEC_MARK + b"ada"), Item(b"7")]), "7", HiddenBy.CODEC),
        (pack([Item(b"1" * INPUT_BYTES_MAX), Item(b"7")]), "1" * INPUT_BYTES_MAX, HiddenBy.LENGTH),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_the_text_of_other_inputs(body, text, hidden_by):
    assert text_of(body) == InputText(text, hidden_by)


def test_the_fast_comparisons_agree_with_folding_each_character():
    for character in map(chr, range(sys.maxunicode + 1)):
        if character.lower() != character or character.casefold() != character:
            plain = small.casefold() if len((small := lower(character)).casefold()) == 1 else small
            assert (fold(character), fold(f"ßA{character}")) == (plain, f"ßa{plain}")
            assert value_test("inputs", Filter("text", MAY_CONTAIN, (f"{plain}x",)))(f"{character}X")
            assert value_test("inputs", Filter("text", MAY_CONTAIN, (f"{character}X",)))(f"{plain}x")


@pytest.mark.parametrize(
    ("condition", "has_hint"),
    [
        *((f"text ILIKE {quoted(each)}", True) for each in ("%müLLer%", "%100\\%%", "%a_b%", "%c:\\\\n%", "%οδος")),
        ("text LIKE 'M%er' OR hidden_by IS NOT NULL", True),
        ("text LIKE '%a!_b%' ESCAPE '!'", False),
        ("text NOT LIKE '%Müller%'", False),
        ("text LIKE '%Müller%' OR text LIKE '%100%'", False),
        ("text LIKE '%Müller%' OR hidden_by IS NULL", False),
        ("text LIKE '%'", False),
    ],
)
def test_the_hint_to_partitions_changes_no_result(condition, has_hint):
    stored = [{"text": each, "hidden_by": None, "#whole_input": each} for each in VALUES]
    stored += [{"text": "cut", "hidden_by": "length"}, {"hidden_by": "codec"}]
    pushed = []

    def fetch(table, columns, filters):
        pushed.extend(filters)
        kept = [row for row in stored if all(value_test(table, each)(row.get(each.column)) for each in filters)]
        yield [tuple(map(row.get, columns)) for row in kept]

    plain = run(f"SELECT text FROM inputs WHERE ({condition}) IS TRUE", fetch, 60).rows
    assert plain
    assert not pushed
    assert run(f"SELECT text FROM inputs WHERE {condition}", fetch, 60).rows == plain
    assert bool(pushed) == has_hint


def send(real: RealNode, target: str, body: bytes, query: str = "") -> str:
    url = f"http://127.0.0.1:{real.http}/{target}/send{query}"
    with urllib.request.urlopen(
        urllib.request.Request(url, body, {"content-type": "application/json"}), timeout=60
    ) as sent:
        return json.load(sent)["invocationId"]


def found(real: RealNode, *options: str) -> set[str]:
    return {each["id"] for each in real.json("invocations", "list", *options)["invocations"]}


def test_a_text_is_found_literally_and_in_any_case(real: RealNode, key: str, monkeypatch):
    values = (*VALUES, "1000", "axb", "Muller")
    ids = {value: send(real, "greeter/greet", json.dumps(key + value).encode()) for value in values}
    for value in VALUES:
        other_case = value.replace("ß", "ẞ").lower() if value != value.lower() else value.upper()
        assert found(real, "--input", key + other_case) == {ids[value]}, value
    assert found(real, "--input", key, "--input", "ller") == {ids["Müller"], ids["Muller"]}
    assert found(real, "--input", key, "--service", "greeter", "--handler", "greet", "--since", "1h") == {*ids.values()}
    assert not found(real, "--input", key, "--handler", "echo")
    assert not found(real, "--input", key + "absent")
    monkeypatch.setattr(input_search, "IDS_MAX", 2)
    assert found(real, "--input", key, "--service", "greeter") == {*ids.values()}


def test_both_ways_to_encode_an_accent_are_found(real: RealNode, key: str):
    texts = [f"{key}M\u00fcller", f"{key}Mu\u0308ller"]
    ids = {send(real, "greeter/greet", json.dumps(each).encode()) for each in texts}
    assert [found(real, "--input", each) for each in texts] == [ids, ids]


def test_waiting_invocations_are_found_and_purged_ones_are_not(real: RealNode, key: str):
    body = json.dumps(key).encode()
    holder, queued = send(real, f"desk/{key}/wait", b'"other"'), send(real, f"desk/{key}/wait", body)
    delayed = send(real, "greeter/greet", body, "?delay=1h")
    assert found(real, "--input", key) == {queued, delayed}
    condition = f"id IN (SELECT id FROM inputs WHERE text LIKE '%{key}%')"
    assert set(real.json("invocations", "kill", "--where", condition, "--yes")["done"]) == {queued, delayed}
    real.done("invocations", "kill", holder)
    real.done("invocations", "purge", queued)
    real.done("invocations", "purge", delayed, "--journal-only")
    listed = real.cli("invocations", "list", "--input", key, "--json")
    assert listed.json["invocations"] == []
    rows = real.json("sql", f"SELECT text FROM inputs WHERE id IN ('{queued}', '{delayed}')")["rows"]
    assert all(row["text"] is None for row in rows)


def test_the_inputs_that_may_hide_a_match_are_counted(real: RealNode, key: str):
    bodies = (b" " * INPUT_BYTES_MAX + key.encode(), CODEC_MARK + key.encode(), b"\xff", b"\xff" + key.encode())
    ids = [send(real, "greeter/echo", body, "?delay=1h") for body in bodies]
    listed = real.cli("invocations", "list", "--input", key, "--handler", "echo", "--json")
    named = ", ".join(map(quoted, ids))
    causes = {
        row["id"]: row["hidden_by"] for row in real.json("sql", f"SELECT * FROM inputs WHERE id IN ({named})")["rows"]
    }
    real.done("invocations", "kill", *ids)
    assert [causes[each] for each in ids] == ["length", "codec", "binary", "binary"]
    assert [each["id"] for each in listed.json["invocations"]] == [ids[-1]]
    assert all(each in listed.json["warnings"][0] for each in ("longer than 4 KiB", "encoded by a codec", "binary"))
    assert listed.json["not_searched"].keys() >= {"length", "codec", "binary"}


@pytest.mark.parametrize("text", ["", "x" * 201], ids=["empty", "long"])
def test_a_text_that_cannot_be_searched_is_refused(real: RealNode, text: str):
    refused = real.cli("invocations", "list", "--input", text)
    assert (refused.code, refused.out) == (2, "")


def test_jobs_points_to_the_invocations(real: RealNode):
    listed = real.cli("jobs", "list")
    assert "holdfast invocations list" in listed.err
