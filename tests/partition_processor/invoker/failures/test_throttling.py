"""Which failed attempts at HTTP endpoints and Lambda functions count against the invocation's retry policy."""

from __future__ import annotations

import json
import os
import random

import pytest

from holdfast_partition_processor.invoker.attempt.attempt_failure import FIXED_DELAY
from holdfast_partition_processor.model.command import HttpEndpoint, Pause, Retry
from holdfast_proto.network.retry_after import RETRY_AFTER_SECONDS_MAX, retry_after_ms
from tests.partition_processor.endpoints.http1_server import Http1Server, response
from tests.partition_processor.endpoints.http_bench import bench as bench
from tests.partition_processor.endpoints.http_bench import refuses
from tests.partition_processor.invoker.conftest import INPUT, NOW_MS, SETTINGS
from tests.partition_processor.invoker.fake_endpoint import error

ARN = "arn:aws:lambda:eu-central-1:123456789012:function:shop:1"
DATE = "Sun, 06 Nov 1994 08:49:00 GMT"


async def last_attempt(bench):
    """Run the last attempt that the policy allows, and return how it failed."""
    row = bench.row("bad", retry_count=SETTINGS.retry_max_attempts - 1)
    bench.start(row, INPUT)
    return await bench.failure(row.id)


def assert_not_counted(failed, delay_ms=None):
    assert not failed.reached
    assert isinstance(failed.then, Retry)
    waits_ms = failed.then.at_ms - NOW_MS
    assert waits_ms == delay_ms if delay_ms else waits_ms >= SETTINGS.retry_max_interval_ms
    assert dict(failed.failure.metadata)[FIXED_DELAY] == str(waits_ms)


@pytest.mark.parametrize(("fields", "then"), [({"next_retry_delay": 70}, Retry(NOW_MS + 70)), ({}, Pause())])
async def test_a_retry_policy_applied_by_the_sdk_outlives_that_of_the_service(bench, fields, then):
    async def fails(request):
        request.answer(error("the bank is busy", **fields))

    bench.server.scripts["bad"] = fails
    failed = await last_attempt(bench)
    assert (failed.then, failed.limited) == (then, not fields)
    assert failed.reached, "the SDK counts these attempts for the step's own policy"


@pytest.mark.parametrize(
    ("status", "fields", "delay_ms"),
    [
        (429, {"retry_after": "30"}, 30_000),
        (503, {"retry_after": "30"}, 30_000),
        (503, {"retry_after": "Sun, 06 Nov 1994 08:49:37 GMT", "date": DATE}, 37_000),
        (429, {}, None),
        (429, {"retry_after": "0"}, None),
    ],
)
async def test_throttling_uses_up_no_attempts(bench, status, fields, delay_ms):
    bench.server.scripts["bad"] = refuses(status, **fields)
    assert_not_counted(await last_attempt(bench), delay_ms)


@pytest.mark.parametrize(("status", "fields"), [(503, {}), (500, {"retry_after": "30"})])
async def test_other_refusals_use_up_attempts(bench, status, fields):
    bench.server.scripts["bad"] = refuses(status, **fields)
    assert (await last_attempt(bench)).then == Pause()


@pytest.fixture
async def aws(bench, monkeypatch):
    """A mock of Lambda's Invoke API on loopback, with dummy credentials."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    async with Http1Server() as server:
        settings = {"ACCESS_KEY_ID": "dummy", "SECRET_ACCESS_KEY": "dummy", "EC2_METADATA_DISABLED": "true"}
        settings |= {"CONFIG_FILE": os.devnull, "SHARED_CREDENTIALS_FILE": os.devnull, "ENDPOINT_URL": server.url}
        for name, value in settings.items():
            monkeypatch.setenv(f"AWS_{name}", value)
        bench.use(HttpEndpoint(bidirectional=False), address=ARN)
        yield server


@pytest.mark.parametrize(
    ("status", "fields", "delay_ms"),
    [
        (429, {"x_amzn_errortype": "TooManyRequestsException", "retry_after": "5"}, 5_000),
        (429, {"x_amzn_errortype": "TooManyRequestsException"}, None),
        (502, {"x_amzn_errortype": "EC2ThrottledException:http://internal.amazon.com/"}, None),
        (409, {"x_amzn_errortype": "ResourceConflictException"}, None),
    ],
)
async def test_a_function_that_lambda_does_not_start_uses_up_no_attempts(bench, aws, status, fields, delay_ms):
    aws.response = response(b'{"message": "Rate Exceeded."}', status, **fields)
    failed = await last_attempt(bench)
    assert_not_counted(failed, delay_ms)
    assert (failed.failure.code, "Rate Exceeded." in failed.failure.message) == (status, True)


async def test_a_function_that_cannot_be_reached_uses_up_no_attempts(bench, aws):
    aws.listener.close()
    assert_not_counted(await last_attempt(bench))


async def test_missing_credentials_use_up_no_attempts(bench, aws, monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    failed = await last_attempt(bench)
    assert_not_counted(failed)
    assert "no AWS credentials" in failed.failure.message


async def test_a_function_that_crashes_uses_up_attempts(bench, aws):
    aws.response = response(json.dumps({"errorType": "Sandbox.Timedout"}).encode(), x_amz_function_error="Unhandled")
    assert (await last_attempt(bench)).then == Pause()


@pytest.mark.parametrize(
    ("value", "delay_ms"),
    [
        (" 120 ", 120_000),
        ("9" * 30, RETRY_AFTER_SECONDS_MAX * 1000),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 37_000),
        ("Sun Nov  6 08:49:37 1994", 37_000),
        ("Sat, 05 Nov 1994 08:49:37 GMT", 0),
        ("-1", None),
        ("soon", None),
        ("", None),
    ],
)
def test_retry_after_takes_seconds_and_all_date_formats_of_http(value, delay_ms):
    assert retry_after_ms({b"retry-after": value.encode(), b"date": DATE.encode()}) == delay_ms


def test_a_damaged_retry_after_is_ignored_or_bounded():
    rng = random.Random(1)
    for _ in range(3_000):
        value = bytearray(DATE.encode())
        for _ in range(rng.randrange(1, 5)):
            at = rng.randrange(len(value))
            value[at : at + rng.randrange(3)] = bytes(rng.choices(b"0199 :,-+.GMT\xff", k=rng.randrange(12)))
        assert 0 <= (retry_after_ms({b"retry-after": bytes(value)}) or 0) <= RETRY_AFTER_SECONDS_MAX * 1000, value
