"""`send_each` reads its items and reports their outcomes alike with an engine and under `eager`."""

import pickle
import traceback
from dataclasses import dataclass
from itertools import count, repeat

import pytest

from holdfast import Context, IngressError, InvalidValue, NotDurable, SendReport, Service
from holdfast.testing import Engine, SyncEngine, eager

jobs = Service("jobs")
ran = []


@jobs.task
def double(number: int) -> int:
    ran.append(number)
    return 2 * number


@jobs.task
def label(name: str, number: int = 0) -> str:
    ran.append(name)
    return f"{name}-{number}"


@jobs.task
def total(amounts: dict[str, int]) -> int:
    return sum(amounts.values())


@jobs.task
def fan_out(size: int) -> int:
    return len(double.send_each(range(size)))


@jobs.task
async def fan_out_async(size: int) -> int:
    return len(double.send_each(range(size)) + await double.asend_each(range(size)))


@jobs.handler
async def in_handler(ctx: Context) -> str:
    try:
        double.send_each([1])
    except NotDurable as error:
        return str(error)
    return "sent"


@pytest.fixture(autouse=True)
def no_runs():
    ran.clear()


@pytest.fixture(params=["engine", "eager"])
def destination(request):
    with SyncEngine([jobs]) if request.param == "engine" else eager():
        yield


@pytest.fixture(params=["engine", "eager"])
async def async_destination(request):
    if request.param == "engine":
        async with Engine([jobs]):
            yield
    else:
        with eager():
            yield


def results(handles):
    return [handle.result() for handle in handles]


def report_of(kind, *iterables, task=double):
    with pytest.raises(kind) as raised:
        task.send_each(*iterables)
    return SendReport.of(raised.value)


def test_each_item_gets_one_job_and_the_handles_keep_their_order(destination):
    assert results(double.send_each(number for number in range(300))) == list(range(0, 600, 2))
    assert sorted(ran) == list(range(300))
    assert double.send_each([]) == []


def test_several_iterables_fill_several_parameters(destination):
    assert results(label.send_each(["a", "b"], iter([1, 2]))) == ["a-1", "b-2"]
    assert results(label.send_each(["a", "b"], repeat(7))) == ["a-7", "b-7"]
    assert results(label.send_each(repeat("a", 2), count())) == ["a-0", "a-1"]
    assert results(label.send_each(["a"])) == ["a-0"]


def test_iterables_of_different_lengths_drop_no_item_silently(destination):
    assert report_of(ValueError, ["a", "b"], [1], task=label).read == 0
    assert ran == []
    for names, numbers in ((iter("ab"), iter([1])), (iter("a"), iter([1, 2])), (["a", "b"], repeat(1, 1))):
        assert results(report_of(ValueError, names, numbers, task=label).sent.values()) == ["a-1"]


def test_a_generator_may_change_the_object_that_it_yields(destination):
    def growing():
        amounts = {}
        for number in range(1, 4):
            amounts[str(number)] = number
            yield amounts

    assert results(total.send_each(growing())) == [1, 3, 6]


@pytest.mark.parametrize("items", ["ab", b"ab", 7])
def test_text_is_no_list_of_items(destination, items):
    assert report_of(TypeError, items, task=label) == SendReport({}, {}, {}, 0)


def test_one_idempotency_key_would_make_one_job(destination):
    assert report_of(TypeError, [1, 1], task=double.options(idempotency_key="k")).read == 0
    assert results(double.options(idempotency_key=None).send_each([1, 1])) == [2, 2]


def test_an_invalid_item_ends_the_sends_and_the_iterator_keeps_the_rest(destination):
    items = iter([1, 2, None, 4])
    report = report_of(InvalidValue, items)
    assert (results(report.sent.values()), report.unknown, report.failed, report.read) == ([2, 4], {}, {2: None}, 3)
    assert list(items) == [4]
    assert report_of(InvalidValue, [None], [1], task=label).failed == {0: (None, 1)}


@dataclass(frozen=True)
class FrozenError(Exception):
    reason: str


@pytest.mark.parametrize("error", [OSError("the file is gone"), FrozenError("no"), KeyboardInterrupt()])
def test_a_generators_exception_is_raised_with_a_report(destination, error):
    def failing():
        yield from (1, 2)
        raise error

    report = report_of(type(error), failing())
    assert (results(report.sent.values()), report.unknown, report.failed, report.read) == ([2, 4], {}, {}, 2)
    assert "sent: 0 to 1; not read or sent: any from 2 on" in "".join(traceback.format_exception(error))


def test_an_exception_with_a_report_can_leave_its_process(destination):
    with pytest.raises(InvalidValue) as raised:
        double.send_each([1, None])
    copy = pickle.loads(pickle.dumps(raised.value))  # noqa: S301
    assert (copy.__notes__, SendReport.of(copy)) == (raised.value.__notes__, None)


def test_a_later_exception_has_no_report(destination):
    with pytest.raises(InvalidValue) as raised:
        double.send_each([1, None])
    later = OSError()
    later.__context__ = raised.value
    assert SendReport.of(later) is None


def test_a_wrapped_exception_has_its_report_unless_there_are_several(destination):
    errors = []
    for items in ([1, None], [None]):
        with pytest.raises(InvalidValue) as raised:
            double.send_each(items)
        errors.append(raised.value)
    wrapper, other = RuntimeError(), OSError()
    wrapper.__cause__, other.__cause__ = errors[0], other
    assert SendReport.of(ExceptionGroup("", [other, wrapper])).failed == {1: None}
    assert SendReport.of(ExceptionGroup("", errors)) is None


def test_a_traceback_lists_a_bounded_number_of_ranges():
    report = SendReport(sent=dict.fromkeys([0, 1, 2, *range(4, 30, 2)]), unknown={3: 0}, failed={5: 0}, read=30)
    assert str(report) == (
        "sent: 0 to 2, 4, 6, 8, 10, 12, 14, 16, 18, 20 and 4 more; unknown: 3; not sent: 5; "
        "not read or sent: any from 30 on"
    )


def test_a_job_may_send_many(destination):
    assert (fan_out.send(3).result(), fan_out_async.send(2).result()) == (3, 4)


def test_a_handlers_own_code_may_not_send():
    with SyncEngine([jobs]) as engine:
        assert "ctx.send(double" in engine.call(in_handler)


def test_options_apply_to_each_job():
    with SyncEngine([jobs]) as engine:
        double.options(delay="1h").send_each([1, 2])
        engine.advance("59m")
        assert ran == []
        engine.advance("1m")
        assert sorted(ran) == [1, 2]


def test_a_refusal_by_the_engine_leaves_nothing_unknown():
    other = Service("other")

    @other.task
    def rest() -> None: ...

    with SyncEngine([other]):
        assert report_of(IngressError, [1, 2]) == SendReport({}, {}, {0: 1}, 1)


def test_an_eager_job_that_raises_was_sent():
    @Service("failing").task
    def invert(number: int) -> float:
        return 1 / number

    with eager():
        report = report_of(ZeroDivisionError, [1, 0, 2], task=invert)
    assert (list(report.sent), report.unknown, report.failed, report.read) == ([0, 1], {}, {}, 2)


async def numbers(*values):
    for value in values:
        yield value


async def test_the_async_form_reads_both_kinds_of_iterables(async_destination):
    handles = await label.asend_each(["a", "b"], numbers(1, 2))
    assert [await each.result() for each in handles] == ["a-1", "b-2"]
    with pytest.raises(InvalidValue) as raised:
        await double.asend_each(numbers(1, None, 3))
    report = SendReport.of(raised.value)
    assert (await report.sent[0].result(), report.failed, report.read) == (2, {1: None}, 2)
    with pytest.raises(TypeError, match="asend_each"):
        double.send_each(numbers())


async def test_an_object_of_both_kinds_is_read_as_its_caller_can(async_destination):
    class Query:
        def __len__(self):
            raise AssertionError("this would block the loop")

        def __iter__(self):
            return iter([1])

        def __aiter__(self):
            return numbers(2)

    assert await (await label.asend_each(["a"], Query()))[0].result() == "a-2"
    assert len(label.send_each(["a"], Query())) == 1
