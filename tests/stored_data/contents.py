"""Finds the recordings, and reads what an unpacked one holds."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from pathlib import Path

from holdfast._handler.journal.rules import rules_of
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import FIRST_FORMAT
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.tables.store import LmdbStore
from holdfast_proto.journal.framing import HEADER_BYTES
from holdfast_proto.journal.journal_commands import HANDLER_COMMANDS
from tests.stored_data.host import PARTITIONS

RECORDINGS = Path(__file__).with_name("recordings")
SUFFIX = ".tar.xz"
IDS = "ids.json"


def archive_of(name: str) -> Path:
    return RECORDINGS / f"{name}{SUFFIX}"


def recording_names() -> list[str]:
    return sorted(path.name.removesuffix(SUFFIX) for path in RECORDINGS.glob(f"*{SUFFIX}"))


@dataclass(frozen=True)
class Contents:
    format: int
    """The format of the tables."""
    rules: int
    """The rules of the open journals in the tables."""
    ids: dict[str, dict[str, str]]
    """The ids of each round's invocations, by their names."""


def read_contents(directory: Path) -> Contents:
    """Read a recording, and check that its first round is in the tables, and its second is not."""
    ids = json.loads((directory / IDS).read_text())
    formats, rules, keys = set(), set(), set()
    for partition in range(PARTITIONS):
        store = LmdbStore.open(directory / "data" / "partitions" / str(partition), partition=partition)
        try:
            formats.add(store.get(t.META, b"", t.FORMAT) or FIRST_FORMAT)
            for id, row in store.scan(t.INVOCATIONS, b""):
                keys.add(row.idempotency_key or "")
                frames = [frame.raw for _, frame in store.scan(t.JOURNAL, id)]
                commands = [raw[HEADER_BYTES:] for raw in frames if int.from_bytes(raw[:2]) in HANDLER_COMMANDS]
                if commands and row.status is not Status.COMPLETED:
                    rules.add(rules_of(commands[0]))
        finally:
            asyncio.run(store.close())
    in_tables = {key.partition("-")[0] for key in keys} & set(ids)
    assert in_tables == {"tables"}, f"the tables hold the rounds {in_tables}"
    (format,), (rules_number,) = formats, rules
    return Contents(format, rules_number, ids)
