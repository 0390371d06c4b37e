"""`MemoryStorage` agrees with a trivial reference implementation."""

from __future__ import annotations

import random

import pytest

from holdfast_partition_processor.model.tables import INBOX, STATE, Table
from holdfast_partition_processor.tables.memory_store import MemoryStorage, digest


class Reference:
    """One flat dict, sorted at each scan."""

    def __init__(self) -> None:
        self.rows: dict[tuple[str, bytes, bytes], bytes] = {}

    def scan(self, table: Table[bytes], group: bytes, start: bytes, limit: int | None) -> list[tuple[bytes, bytes]]:
        found = [
            (s, row) for (t, g, s), row in sorted(self.rows.items()) if (t, g) == (table.name, group) and s >= start
        ]
        return found[:limit]

    def groups(self, table: Table[bytes], prefix: bytes, start: bytes) -> list[bytes]:
        found = {g for (t, g, _) in self.rows if t == table.name and g.startswith(prefix) and g >= start}
        return sorted(found)


@pytest.mark.parametrize("seed", range(20))
def test_random_operations_match_one_sorted_dict(seed: int) -> None:
    print(f"seed {seed}")
    rng, storage, reference = random.Random(seed), MemoryStorage(), Reference()
    names = [b"", b"\0", b"a", b"a\0", b"ab", b"b", b"\xff"]
    for _ in range(400):
        table, group, sub = rng.choice([STATE, INBOX]), rng.choice(names), rng.choice(names)
        match rng.randrange(8):
            case 0 | 1 | 2:
                row = rng.randbytes(2)
                storage.put(table, group, sub, row)
                reference.rows[table.name, group, sub] = row
            case 3 | 4:
                storage.delete(table, group, sub)
                reference.rows.pop((table.name, group, sub), None)
            case 5 if rng.random() < 0.2:
                storage.delete_group(table, group)
                reference.rows = {key: row for key, row in reference.rows.items() if key[:2] != (table.name, group)}
            case 6:
                limit = rng.choice([None, 0, 1, 2])
                assert list(storage.scan(table, group, sub, limit)) == reference.scan(table, group, sub, limit)
            case _:
                assert list(storage.scan_groups(table, group, sub)) == reference.groups(table, group, sub)
        assert storage.get(table, group, sub) == reference.rows.get((table.name, group, sub))


def test_a_scan_is_not_affected_by_later_changes() -> None:
    storage = MemoryStorage()
    for number in range(5):
        storage.put(STATE, b"g", bytes([number]), b"x")
    seen = []
    for sub, _ in storage.scan(STATE, b"g"):
        seen.append(sub)
        storage.delete(STATE, b"g", sub)
    assert len(seen) == 5
    assert list(storage.scan_groups(STATE, b"")) == []


def test_the_digest_distinguishes_rows_groups_and_tables() -> None:
    seen = set()
    for table, group, sub, row in [
        (STATE, b"a", b"b", b"c"), (STATE, b"ab", b"", b"c"), (STATE, b"a", b"b", b"d"), (INBOX, b"a", b"b", b"c"),
    ]:  # fmt: skip
        storage = MemoryStorage()
        storage.put(table, group, sub, row)
        seen.add(digest(storage))
        storage.delete(table, group, sub)
        assert digest(storage) == digest(MemoryStorage())
    assert len(seen) == 4
