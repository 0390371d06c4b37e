"""Compares the records that a producer repeats with those that the log has, before the log drops them as duplicates.

The stored records are read where their offsets are known and not trimmed. The checksums of the producer's first and
last record outlast both. A repeat that can't be compared counts as the same.
"""

from __future__ import annotations

from collections.abc import Sequence

from holdfast_cluster.core.public_log.public_logs import PublicLogs
from holdfast_log.public.entry_format import checksum_of
from holdfast_log.public.errors import OffsetTrimmed, OtherRecord
from holdfast_log.public.public_log import PublicLog


async def check_repeats(
    logs: PublicLogs, log: PublicLog, producer_id: bytes, first_sequence: int, records: Sequence[bytes]
) -> None:
    """Raise OtherRecord if one of the records differs from the committed one with its sequence. Raises LogError."""
    producer = log.state.producers.get(producer_id)
    if producer is None or first_sequence >= producer.next_sequence:
        return
    log.require_leader()
    count = min(len(records), producer.next_sequence - first_sequence)
    checksums = ((0, producer.first_checksum), (producer.next_sequence - 1, producer.last_checksum))
    differing = [
        sequence
        for sequence, checksum in checksums
        if checksum is not None
        and 0 <= sequence - first_sequence < count
        and checksum_of(records[sequence - first_sequence]) != checksum
    ]
    for place in producer.find(first_sequence, count):
        if place.first_offset is not None:
            start = place.first_sequence - first_sequence
            number = await _first_difference(logs, log, place.first_offset, records[start : start + place.count])
            if number is not None:
                differing.append(place.first_sequence + number)
                break
    if differing:
        raise OtherRecord(producer_id.decode(), min(differing), producer.next_sequence)


async def _first_difference(logs: PublicLogs, log: PublicLog, offset: int, records: Sequence[bytes]) -> int | None:
    """Return the number of the first record that differs from the log's, which begin at ``offset``."""
    reader = logs.reader(log, offset)
    while (start := reader.offset - offset) < len(records):
        try:
            stored = await reader.next(len(records) - start, log.options.read_bytes)
        except OffsetTrimmed as error:
            reader = logs.reader(log, error.first_offset)
            continue
        assert stored, "committed records are readable"
        for number, record in enumerate(stored, start):
            if record != records[number]:
                return number
    return None
