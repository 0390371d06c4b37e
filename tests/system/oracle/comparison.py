"""Compares two recordings, after removing what differs between any two runs."""

from __future__ import annotations

import difflib
import json
import re
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

from holdfast_cluster.admin.sql.columns import NEW_COLUMNS
from holdfast_proto.journal.framing import SIGNAL_FIRST_AWAKEABLE
from holdfast_proto.journal.journal_commands import CANCELLED_CALLS_WAIT
from tests.system.harness.releases import PREVIOUS, environment_of
from tests.system.oracle.recording import Recording, Row, record

PROGRAMS = 40
"""Number of programs for each seed."""
SETTINGS = {f"HOLDFAST_SERVICES_{name}_RETENTION": "1d" for name in ("IDEMPOTENCY", "WORKFLOW_COMPLETION")}
"""Those whose defaults differ between the releases."""
RANDOM_TEXTS = {
    "ID": re.compile(r"\b(inv|sign|dp)_1[\w-]+"),
    "UUID": re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"),
    "TIME": re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\b\d{13}\b"),
}
RANDOM_COLUMNS = ("partition", "partition_key", "scheduled_at", "scheduled_start_at")
"""The last two are empty if a short delay has passed before the call reaches its partition."""
ENCODED_COLUMNS = ("raw", "raw_length", "value", "completion_success_value")
"""Hexadecimal columns, which hide random texts, and their size. Other columns hold the same values decoded."""
VERSION_COLUMNS = ("created_using_restate_version", "last_attempt_server")
"""Columns that hold the number of the release."""
RACING_WARNING = "ends without the result of its call"
"""Whether it is logged depends on whether the call ends before its caller."""
PAYLOAD_FIELDS = ("payload", "parameter", "value", "Success")
CONCURRENT = re.compile(r'"(together|in_any_order)"')
"""Matches the input of a program whose branches race for the positions in its journal."""
BEGINS_A_CALL = re.compile(r'"begin"')
"""Matches the input of a program that starts a call and awaits it only at its end."""
IS_CANCELLED = re.compile(r"^\S+/hold ")
"""Matches the handler that is cancelled during a call. Unlike the previous release, this code waits for that call."""
POSITIONS = re.compile(r"index|completion_?id", re.IGNORECASE)
"""Matches the columns and fields that depend on the order of a journal's commands."""
AWAKEABLE_INDEXES = ("Index", "SignalIndex")
"""A task draws the indexes of its awakeables at random."""
DIFFERENCES_SHOWN_MAX = 5


def compare_releases(directory: Path, seeds: range) -> list[str]:
    before = record(directory / "before", {**environment_of(PREVIOUS, directory), **SETTINGS}, seeds, PROGRAMS)
    return differences(before, record(directory / "after", SETTINGS, seeds, PROGRAMS))


def differences(before: Recording, after: Recording) -> list[str]:
    """Return a readable description of each difference; none if the two releases did the same."""
    found = [
        f"program {number} gave {new} instead of {old}"
        for number, (old, new) in enumerate(zip(before.results, after.results, strict=True))
        if old != new
    ]
    old, new = _documents(before), _documents(after)
    lost, gained = list((old - new).elements()), list((new - old).elements())
    for document in lost[:DIFFERENCES_SHOWN_MAX]:
        lines = document.splitlines()
        closest = max(gained, key=lambda other: len(set(lines) & set(other.splitlines())), default="")
        changes = difflib.unified_diff(lines, closest.splitlines(), "before", "after", n=1, lineterm="")
        found.append("\n".join([lines[0], *changes]))
    if lost or gained:
        found.append(f"of {old.total()} invocations and other rows, {len(lost)} are missing and {len(gained)} are new")
    return found


def _documents(recording: Recording) -> Counter[str]:
    """Return one text for each invocation with all its rows, and one for each row that belongs to no invocation."""
    documents: Counter[str] = Counter()
    invocations: dict[str, dict[str, list[Row]]] = defaultdict(lambda: defaultdict(list))
    for table, rows in recording.tables.items():
        for row in rows:
            if "id" in row:
                invocations[row["id"]][table].append(row)
            else:
                documents[f"{table} {json.dumps(_stable(row))}"] += 1
    documents.update(map(_invocation_document, invocations.values()))
    return documents


def _invocation_document(tables: dict[str, list[Row]]) -> str:
    stable = {table: [_stable(row) for row in rows] for table, rows in tables.items()}
    stable["sys_logs"] = [row for row in stable.get("sys_logs", ()) if RACING_WARNING not in row["text"]]
    journal = stable.pop("sys_journal")
    assert [entry.pop("index") for entry in journal] == list(range(len(journal))), tables
    title = f"{stable['sys_invocation'][0]['target']} {journal[0]['entry_json']}"
    unread = _pop_later_answers(journal, tables["sys_journal"]) + _pop_clock_notifications(journal)
    has_failed = stable["sys_invocation"][0].get("completion_result") == "failure"
    if (BEGINS_A_CALL.search(title) and has_failed) or IS_CANCELLED.search(title):
        unread += _pop_call_results(journal)
    waits = [entry for entry in journal if entry["name"] == CANCELLED_CALLS_WAIT]
    journal = [entry for entry in journal if entry not in waits]
    for table in ("sys_invocation", "sys_invocation_status"):
        stable[table][0]["journal_size"] -= unread + len(waits)
        stable[table][0]["journal_commands_size"] -= len(waits)
    if CONCURRENT.search(title):
        journal = sorted((_without_positions(entry) for entry in journal), key=json.dumps)
    # Commands keep their order. A notification is stored when it arrives, so its place among them varies.
    lines = [json.dumps(entry) for entry in journal if entry["entry_type"].startswith("Command")]
    lines += sorted(json.dumps(entry) for entry in journal if not entry["entry_type"].startswith("Command"))
    for table, rows in stable.items():
        lines += sorted(f"{table}.{name} {value}" for row in rows for name, value in _without_positions(row).items())
    return "\n".join([title, *lines])


def _pop_later_answers(journal: list[Row], rows: list[Row]) -> int:
    """Remove all answers to an awakeable but the first, and return their number. The previous release kept none."""
    answered, later = set(), []
    for position, row in enumerate(rows):
        found = (
            re.search(r"Index\W+(\d+)", str(row["entry_json"])) if row["entry_type"] == "Notification: Signal" else None
        )
        if found and int(found[1]) >= SIGNAL_FIRST_AWAKEABLE:
            later += [position] * (found[1] in answered)
            answered.add(found[1])
    for position in reversed(later):
        del journal[position]
    return len(later)


def _pop_clock_notifications(journal: list[Row]) -> int:
    """Remove the notifications of `ctx.now()`, and return their number.

    That call is recorded as a sleep that the handler doesn't wait for, so its notification races with the end."""
    size = len(journal)
    for entry in [entry for entry in journal if (entry["entry_type"], entry["name"]) == ("Command: Sleep", "now")]:
        if entry.pop("completed"):
            completion = {"Sleep": {"completion_id": entry["entry_json"]["Command"]["Sleep"]["completion_id"]}}
            journal[:] = [
                each for each in journal if each["entry_json"] != {"Notification": {"Completion": completion}}
            ]
    return size - len(journal)


def _pop_call_results(journal: list[Row]) -> int:
    """Remove the results of calls, and return their number. The callees' own rows still hold them.

    If a program fails before it awaits a call, the call's result races with the program's end."""
    size = len(journal)
    journal[:] = [entry for entry in journal if entry["entry_type"] != "Notification: Call"]
    for entry in journal:
        if entry["entry_type"] == "Command: Call":
            entry.pop("completed", None)
    return size - len(journal)


def _stable(row: Row) -> Row:
    shown = {name: value for name, value in row.items() if value is not None or name not in NEW_COLUMNS}
    return {name: _scrubbed(name, value) for name, value in shown.items() if name not in ENCODED_COLUMNS}


def _scrubbed(name: str, value: Any) -> Any:
    """Decode nested JSON and payloads, and replace ids and times by placeholders."""
    if name in RANDOM_COLUMNS + AWAKEABLE_INDEXES:
        return "RANDOM"
    if name in VERSION_COLUMNS and value:
        return re.sub(r"\d+\.\d+\.\d+", "VERSION", value)
    if isinstance(value, str) and name.endswith("_json"):
        value = json.loads(value)
    if isinstance(value, dict):
        return {key: _scrubbed(key, each) for key, each in value.items()}
    if isinstance(value, list) and name in PAYLOAD_FIELDS:
        value = bytes(value).decode()
    if isinstance(value, list):
        return [_scrubbed("", each) for each in value]
    if isinstance(value, str):
        for placeholder, pattern in RANDOM_TEXTS.items():
            value = pattern.sub(placeholder, value)
    return "TIME" if isinstance(value, int) and RANDOM_TEXTS["TIME"].fullmatch(str(value)) else value


def _without_positions(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {name: _without_positions(each) for name, each in value.items() if not POSITIONS.search(name)}
