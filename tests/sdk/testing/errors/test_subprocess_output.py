"""The error output of a failed subprocess appears with its traceback."""

import subprocess
from types import SimpleNamespace

import pytest

from holdfast import Context, RetryPolicy, Service, TerminalError
from holdfast._handler.diagnostics.failure import stored_traceback
from holdfast._handler.diagnostics.subprocess_output import error_output
from holdfast.testing import Engine
from holdfast_cluster.cli.common.waiting import user_code_location
from holdfast_proto.journal.framing import STEP_DETAILS_BYTES_MAX
from holdfast_proto.journal.stack_traces import TRACE_CHARACTERS_MAX, shorten_trace
from tests.sdk.testing.step_tools import detail_of

COMPLAINT = "unknown sample rate"
REVERSING = SimpleNamespace(encode=lambda data: data[::-1], decode=lambda data: data[::-1])


def failure(stderr=COMPLAINT):
    return subprocess.CalledProcessError(1, ["convert"], stderr=stderr)


def output_of(error):
    return error_output(error, SimpleNamespace(has_codec=False))


def convert(is_terminal: bool) -> None:
    if is_terminal:
        raise TerminalError("bad file") from failure()
    raise failure()


@pytest.mark.parametrize("codec", [None, REVERSING], ids=["plain", "codec"])
@pytest.mark.parametrize("how", ["retried step", "last try", "terminal step", "handler", "terminal handler"])
async def test_operators_see_the_output_unless_a_codec_is_set(how, codec, caplog):
    service, is_terminal = Service("s"), how.startswith("terminal")

    @service.handler(retry=RetryPolicy(max_attempts=2), on_max_attempts="pause")
    async def work(ctx: Context) -> None:
        if how.endswith("handler"):
            convert(is_terminal)
        await ctx.step(retry=RetryPolicy(max_attempts=1) if how == "last try" else None)(convert, is_terminal)

    async with Engine([service], codec=codec) as engine:
        handle = await engine.send(work)
        await engine.advance("1m")
        detail = detail_of(engine, handle.id)
    assert "Traceback" in detail.stacktrace
    assert (COMPLAINT in detail.stacktrace) == (COMPLAINT in str(detail)) == (codec is None)
    assert COMPLAINT not in str(detail.invocation.failure)
    logged = [COMPLAINT in record.getMessage() for record in caplog.records if record.exc_info]
    assert set(logged) == (set() if is_terminal else {codec is None})


@pytest.mark.parametrize("text", [False, True])
@pytest.mark.parametrize(
    ("stderr", "shown"), [(subprocess.PIPE, ["> err"]), (subprocess.STDOUT, ["> out", "> err"]), (None, [])]
)
def test_standard_output_is_shown_only_if_the_errors_went_there(stderr, shown, text):
    with pytest.raises(subprocess.CalledProcessError) as raised:
        subprocess.check_output(["/bin/sh", "-c", "echo out; echo err >&2; exit 1"], stderr=stderr, text=text)
    assert output_of(raised.value).splitlines()[1:] == shown


def test_the_output_is_found_wherever_the_traceback_shows_its_error():
    wrapped, hiding = ValueError(), ValueError()
    wrapped.__context__ = subprocess.TimeoutExpired("convert", 1, stderr=b"slow")
    wrapped.__context__.__cause__ = wrapped
    hiding.__context__, hiding.__cause__ = failure("hidden"), None
    group = ExceptionGroup("all", [wrapped, hiding, failure(None), failure("broken")])
    assert output_of(group).splitlines()[1::2] == ["> slow", "> broken"]


@pytest.mark.parametrize("filler", [b"x", b"\x1b", b"\xff", b"\n", b"\r"])
def test_the_last_two_kibibytes_survive_beside_a_long_traceback_as_harmless_text(filler):
    error = ExceptionGroup("all", [failure(b"lost" + b"first" + filler * 2_039 + b"last") for _ in range(50)])
    error.add_note("long\n" * 5_000)
    stored = stored_traceback(error, output := output_of(error))
    assert ("> first" in output, "last\n" in output, "lost" in output) == (True, True, False)
    assert output.replace("\n", "").isprintable()
    assert shorten_trace(stored, str(error)) == stored
    assert len(stored) == len(output) + TRACE_CHARACTERS_MAX
    assert len(stored.encode()) < STEP_DETAILS_BYTES_MAX


def test_a_frame_of_the_child_is_not_taken_for_the_place_of_the_failure():
    error = failure('  File "child.py", line 3, in main')
    assert user_code_location(stored_traceback(error, output_of(error))) == ""
