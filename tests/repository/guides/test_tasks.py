"""What the page on tasks says without a complete example."""

from unittest import mock

import pytest

from holdfast import RetryableError, RetryPolicy, Service, TerminalError
from holdfast.testing import SyncEngine
from tests.repository.documents import load


def test_a_send_goes_to_a_mock_or_to_the_engine() -> None:
    page = load("handlers/tasks.md")
    with mock.patch.object(page.export, "send") as send:  # Or mock.patch("jobs.export.send").
        page.export.send(7)
    send.assert_called_once_with(7)

    with SyncEngine([page.jobs]) as engine:
        job = page.export.options(delay="1h").send(7)
        engine.advance("1h")
        assert job.status().status == "succeeded"


def test_a_task_runs_on_a_schedule() -> None:
    page = load("handlers/tasks.md")
    page.jobs.schedule(page.export, "0 3 * * *", time_zone="Europe/Berlin", input=7)

    with SyncEngine([page.jobs]) as engine:
        engine.advance("25h")
        assert list(engine.invocations(handler=page.export, status="succeeded"))


def test_a_task_that_gives_up_calls_its_failure_handler() -> None:
    page = load("handlers/tasks.md")
    with SyncEngine([page.jobs]) as engine:
        with pytest.raises(TerminalError, match="the mail server is down"):
            page.welcome.send("ada@example.org").result()
        engine.settle()

    assert page.undelivered == ["ada@example.org"]


@pytest.mark.parametrize(
    ("options", "error", "attempts"),
    [
        ({}, KeyError(), 1),
        ({"at_most_once": True}, KeyError(), 1),
        ({"retry": RetryPolicy(max_attempts=5), "on_max_attempts": "fail"}, RetryableError(after=60), 5),
        ({"retry": RetryPolicy(max_attempts=5), "raises": TimeoutError}, TimeoutError(), 1),
    ],
)
def test_the_pages_service_retries_only_a_task_that_asks_for_it(options, error, attempts) -> None:
    jobs, runs = load("handlers/tasks.md").jobs, []

    @jobs.task(**options)
    def broken() -> None:
        runs.append(1)
        raise error

    with SyncEngine([jobs]), pytest.raises(TerminalError):
        broken.send().result()
    assert len(runs) == attempts


def test_a_task_returns_its_result_to_the_sender() -> None:
    mails = Service("mails")

    @mails.task
    def welcome(address: str) -> str:
        return f"sent to {address}"

    with SyncEngine([mails]):  # In production, a worker serves the tasks.
        assert welcome.send("ada@example.org").result() == "sent to ada@example.org"
