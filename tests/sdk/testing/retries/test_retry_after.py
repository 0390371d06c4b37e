"""A step's failure can name the earliest time of its retry, and hold back its limit until then."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from email.message import Message
from email.utils import format_datetime
from urllib.error import HTTPError

import httpx
import pytest

from holdfast import Context, Limit, RetryableError, RetryPolicy, Service, TerminalError
from holdfast.testing import Engine, HandlerFailed
from tests.sdk.testing.gated_steps import serving


def busy(**headers: str) -> httpx.HTTPStatusError:
    response = httpx.Response(429, headers={name.replace("_", "-"): value for name, value in headers.items()})
    return httpx.HTTPStatusError("busy", request=httpx.Request("GET", "http://provider.invalid"), response=response)


def wrapped(cause: Exception) -> Exception:
    error = RuntimeError("the framework's own error")
    error.__cause__ = cause
    return error


def of_google(delay: object, holder: str = "details", wrap=lambda status: {"error": status}) -> Exception:
    error = busy()
    setattr(error, holder, wrap({"code": 429, "details": ["odd", {"links": []}, {"retryDelay": delay}]}))
    return error


def of_urllib() -> HTTPError:
    headers = Message()
    headers["Retry-After"] = " 30 "
    error = HTTPError("http://provider.invalid", 429, "busy", headers, None)
    error.close()
    return error


async def delay_after(error: Exception, crash: str = "", of_handler: RetryPolicy | None = None, **step) -> float:
    """Return the seconds between a step's failure and its retry."""
    times = []

    async def ask() -> str:
        times.append(engine.now)
        if len(times) == 1:
            raise error
        return "answer"

    service, do = serving(ask, step, **({"retry": of_handler} if of_handler else {}))
    async with Engine([service]) as engine:
        handle = await engine.send(do)
        if crash:
            await engine.settle()
            await engine.crash(crash)
        assert await handle.result() == "answer"
    return (times[1] - times[0]).total_seconds()


@pytest.mark.parametrize(
    ("error", "seconds"),
    [
        (busy(Retry_After="30"), 30),
        (busy(retry_after="2.5"), 2.5),
        (busy(retry_after="30", retry_after_ms="29500"), 29.5),
        (busy(retry_after="30", retry_after_ms="soon"), 30),
        (wrapped(busy(retry_after="30")), 30),
        (of_urllib(), 30),
        (busy(retry_after="Sun, 06 Nov 1994 08:49:37 GMT", date="Sun, 06 Nov 1994 08:49:00 GMT"), 37),
        (wrapped(of_google("37s")), 37),
        (of_google("2.500000000s", "body", lambda status: [{"error": status}]), 2.5),
        (of_google("999999999s", "body", lambda status: status), 86_400),
        *((of_google(delay), 1) for delay in ("-5s", "soon", "infs", None, ["5s"])),
        (busy(retry_after="99999999"), 86_400),
        (busy(retry_after="0"), 1),
        (busy(retry_after="-5"), 1),
        (busy(retry_after="tomorrow"), 1),
        (busy(retry_after="25:99 o'clock"), 1),
        (busy(), 1),
        (ConnectionError(), 1),
    ],
)
async def test_the_headers_of_an_error_set_the_earliest_retry(error, seconds) -> None:
    assert await delay_after(error, retry_after=True, retry=RetryPolicy(initial_interval=1)) == seconds


@pytest.mark.parametrize(
    "form",
    [
        lambda at: format_datetime(at, usegmt=True),
        lambda at: at.strftime("%A, %d-%b-%y %H:%M:%S GMT"),
        lambda at: at.ctime(),
    ],
)
async def test_each_date_format_of_http_is_understood(form) -> None:
    text = form(datetime.now(UTC) + timedelta(hours=1))
    assert 3_500 < await delay_after(busy(retry_after=text), retry_after=True) <= 3_600
    assert 3_500 < await delay_after(RetryableError(after=text)) <= 3_600


@pytest.mark.parametrize("crash", ["", "app", "node"])
async def test_a_function_derives_the_delay_which_survives_crashes(crash) -> None:
    assert await delay_after(ValueError(45), crash, retry_after=lambda error: error.args[0]) == 45


@pytest.mark.parametrize(
    ("error", "step_policy", "seconds_min", "seconds_max"),
    [
        (busy(retry_after="1"), None, 600, 780),
        (busy(retry_after="0"), None, 600, 780),
        (busy(retry_after="3600"), None, 3_600, 3_600),
        (busy(retry_after="1"), RetryPolicy(initial_interval=5), 5, 5),
        (RetryableError(after=1), None, 1, 1),
    ],
)
async def test_a_header_never_shortens_the_delay_of_the_handlers_policy(error, step_policy, seconds_min, seconds_max):
    policy = RetryPolicy(initial_interval="10m", max_interval="10m")
    seconds = await delay_after(error, of_handler=policy, retry_after=True, retry=step_policy)
    assert seconds_min <= seconds <= seconds_max


async def test_headers_are_not_read_without_the_option() -> None:
    assert await delay_after(busy(retry_after="30"), retry=RetryPolicy(initial_interval=1)) == 1


async def test_a_delay_beyond_max_duration_fails_the_step_at_once() -> None:
    with pytest.raises(TerminalError, match="failed 1 times"):
        await delay_after(busy(retry_after="30"), retry_after=True, retry=RetryPolicy(max_duration=10))


@pytest.mark.parametrize(
    ("step", "problem"),
    [
        ({"retry_after": 30}, "must be True or a plain function"),
        ({"retry_after": lambda error: error.missing}, "retry_after raised AttributeError"),
        ({"pause_limit": True, "limit": Limit(2)}, "pause_limit needs a limit with a name"),
        ({"pause_limit": "yes", "limit": "model"}, "must be True or False"),
    ],
)
async def test_mistakes_are_programming_errors(step, problem) -> None:
    with pytest.raises(HandlerFailed, match=problem):
        await delay_after(ConnectionError(), **step)


@pytest.mark.parametrize("limit", [Limit(5, "model"), Limit(name="model", rate="100/s"), "model"])
@pytest.mark.parametrize(("pauses", "asked", "waited"), [(True, 30, 30), (True, 5_000, 600), (False, 30, 0)])
async def test_pause_limit_holds_back_other_steps_and_handlers(limit, pauses, asked, waited) -> None:
    service, started = Service("agents"), {}

    async def ask(name: str) -> None:
        started[name] = (engine.now - begin).total_seconds()
        if name == "first":
            raise busy(retry_after=str(asked))

    @service.handler
    async def in_step(ctx: Context, name: str) -> None:
        await ctx.step(limit=limit, retry_after=True, pause_limit=pauses, retry=RetryPolicy(max_attempts=1))(ask, name)

    @service.handler(limit=limit)
    async def in_handler(ctx: Context) -> None:
        await ctx.run(ask, "handler")

    async with Engine([service]) as engine:
        begin = engine.now
        with pytest.raises(TerminalError):
            await engine.call(in_step, "first")
        await engine.crash("node")
        for handle in [await engine.send(in_step, "step"), await engine.send(in_handler)]:
            await handle.result()
    assert started == {"first": 0, "step": waited, "handler": waited}
