"""Records and trims round-trip through an entry's payload, and entries of a newer release are refused."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast_log.public.entry_format import (
    ProducerAppend,
    RecordsHeader,
    Trim,
    decode_header,
    decode_records,
    encode_records,
    encode_trim,
)
from holdfast_log.types import FormatTooNew

producer_appends = st.builds(
    ProducerAppend,
    st.binary(min_size=1, max_size=64),
    st.integers(0, 2**32 - 1),
    st.integers(0, 2**32 - 1),
    st.integers(0, 2**64 - 1),
)


@given(st.integers(0, 2**63), st.lists(producer_appends, max_size=4), st.lists(st.binary(max_size=40), max_size=9))
def test_records_round_trip(offset: int, appends: list[ProducerAppend], records: list[bytes]) -> None:
    payload, expected = encode_records(offset, appends, records)
    header = decode_header(payload)
    assert header == expected
    assert isinstance(header, RecordsHeader)
    assert (header.first_offset, header.count, list(header.appends)) == (offset, len(records), appends)
    assert decode_records(payload, header, 0, len(records), 1 << 30) == records


@given(st.lists(st.binary(max_size=40), min_size=1, max_size=9), st.data())
def test_any_part_of_the_records_can_be_read(records: list[bytes], data: st.DataObject) -> None:
    payload, header = encode_records(7, [], records)
    start = data.draw(st.integers(0, len(records) - 1))
    count = data.draw(st.integers(1, len(records)))
    bytes_max = data.draw(st.integers(0, 60))
    found = decode_records(payload, header, start, count, bytes_max)
    wanted = records[start : start + count]
    assert found == wanted[: len(found)]
    assert found, "at least one, however large"
    if len(found) < len(wanted):
        assert sum(map(len, wanted[: len(found) + 1])) > bytes_max, "it stopped although the next one fitted"
    assert len(found) == 1 or sum(map(len, found)) <= bytes_max


def test_a_trim_round_trips() -> None:
    trim = Trim(10, 20, b"what producers did")
    assert decode_header(encode_trim(trim)) == trim


def test_an_unknown_entry_type_is_refused() -> None:
    with pytest.raises(FormatTooNew, match="type 9"):
        decode_header(b"\x09 something new")
