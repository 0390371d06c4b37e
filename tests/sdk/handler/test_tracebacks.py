import traceback

import pytest

from holdfast._handler.diagnostics.failure import format_traceback


def fail(how, text):
    if how == "first line":
        raise ValueError(text)
    if how == "second line":
        raise ValueError(text)
    if how == "chained":
        raise ValueError(text) from KeyError(text)
    if how == "group":
        raise ExceptionGroup(text, [KeyError(text)])
    if how == "attribute":
        return text.uper
    error = ConnectionError(text)
    error.add_note(f"note on {text}")
    raise error


@pytest.mark.parametrize("how", ["first line", "second line", "chained", "group", "attribute", "note"])
def test_a_repeated_failure_is_formatted_as_python_would(how):
    for text in ("one", "two"):
        with pytest.raises(Exception, match=rf"{text}|uper") as raised:
            fail(how, text)
        assert format_traceback(raised.value) == "".join(traceback.format_exception(raised.value))
