"""The command line has no codec, and says so in place of an encoded message or value."""

import pytest

from holdfast._calls.error_texts import encode_text
from holdfast.codec import encode
from holdfast_cluster.cli.common.output import format_value, one_line, printable
from tests.sdk.testing.scrambled_codec import Scrambled

MESSAGE = encode_text(Scrambled(), "no such card " * 100, "ValueError")
SHOWN = "ValueError: (message encoded by a codec)"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (f"failed with 500: {MESSAGE}; resume it", f"failed with 500: {SHOWN}; resume it"),
        (f"{MESSAGE[:900]}…", f"{SHOWN}…"),
        (encode_text(Scrambled(), "no"), "(message encoded by a codec)"),
    ],
    ids=["quoted", "cut", "no class"],
)
def test_a_remark_replaces_an_encoded_message(text: str, shown: str) -> None:
    assert printable(text) == one_line(text, 100) == shown


def test_an_advised_command_keeps_its_condition() -> None:
    command = f"""holdfast invocations reset --where "failure LIKE '{MESSAGE[:80]}%'" """
    assert printable(command) == command


def test_an_encoded_value_is_shown_by_its_size() -> None:
    assert format_value(encode(Scrambled(), b"1234")).endswith(" bytes, encoded by a codec)")
