"""The white space after a JSON value in which the Python SDK notes what JSON loses, such as a time zone.

Every other reader of JSON ignores it. Each bit of a note is a space or a tab, so a value stays on one line.
"""

from __future__ import annotations

BASE64_MARK = b" \t \t\t "
"""Says that the bytes inside a value are base64. It follows any note. Stored values end with it, so it is fixed."""
_NOTE_END = b"\t\t \t  \t\t"
NOTE_ENDINGS = (_NOTE_END, _NOTE_END + BASE64_MARK)
_BLANKS = b" \t"
_TO_BLANKS, _TO_BITS = bytes.maketrans(b"01", _BLANKS), bytes.maketrans(_BLANKS, b"01")


def with_note(data: bytes, note: bytes) -> bytes:
    """Return JSON, which may end with `BASE64_MARK`, with a note."""
    bits = format(int.from_bytes(note), f"0{8 * len(note)}b").encode()
    mark = BASE64_MARK if data.endswith(BASE64_MARK) else b""
    return b"".join((data.removesuffix(mark), bits.translate(_TO_BLANKS), _NOTE_END, mark))


def note_in(data: bytes) -> bytes:
    """Return the note of JSON that ends with one of `NOTE_ENDINGS`."""
    bits = trailer_of(data).removesuffix(BASE64_MARK).removesuffix(_NOTE_END).translate(_TO_BITS)
    return int(bits, 2).to_bytes(len(bits) // 8) if bits and len(bits) % 8 == 0 else b""


def trailer_of(data: bytes) -> bytes:
    """Return what to append to JSON that is made from ``data``, so that it is read in the same way."""
    if data.endswith(NOTE_ENDINGS):
        return data[len(data.rstrip(_BLANKS)) :]
    return BASE64_MARK if data.endswith(BASE64_MARK) else b""


def without_note(data: bytes) -> bytes:
    """Return a value as it is shown to people, and sent to HTTP callers."""
    return data.rstrip(_BLANKS) if data.endswith(NOTE_ENDINGS) else data
