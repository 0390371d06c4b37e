"""The incremental evaluation of trees of futures agrees with a reference that evaluates the whole tree each time."""

from __future__ import annotations

import random

import pytest

from holdfast_partition_processor.machine.invocation import suspension
from holdfast_partition_processor.machine.journal.notification import completion_key
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.invocation import Waiting
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType, encode_frame


def result(number: int, succeeded: bool) -> bytes:
    notification = pb.Notification(completion_id=number)
    if succeeded:
        notification.value.content = b"x"
    else:
        notification.failure.code = 500
    return encode_frame(MessageType.CALL_COMPLETION, notification.SerializeToString())


def random_tree(rng: random.Random, numbers: list[int], depth: int = 0) -> pb.Future:
    future = pb.Future(combinator_type=pb.CombinatorType.ValueType(rng.randrange(5)))
    mine, rest = numbers[: len(numbers) // 2 + 1], numbers[len(numbers) // 2 + 1 :]
    future.waiting_completions.extend(mine)
    if rest and depth < 6:
        half = rng.randrange(len(rest) + 1)
        for part in filter(None, (rest[:half], rest[half:])):
            future.nested_futures.append(random_tree(rng, part, depth + 1))
    return future


def evaluate(future: pb.Future, arrived: dict[int, bool]) -> bool | None:
    """Return whether a future succeeded, or None if it is pending. ``arrived`` has the results in arrival order."""
    if future.combinator_type in (pb.COMBINATOR_TYPE_UNKNOWN, pb.FIRST_COMPLETED) and len(arrived) > 1:
        *earlier, _ = arrived.items()
        before = evaluate(future, dict(earlier))
        if before is not None:
            return before
    results = [arrived.get(number) for number in future.waiting_completions]
    results += [evaluate(nested, arrived) for nested in future.nested_futures]
    done = [each for each in results if each is not None]
    match future.combinator_type:
        case pb.ALL_COMPLETED:
            return True if len(done) == len(results) else None
        case pb.FIRST_SUCCEEDED_OR_ALL_FAILED:
            return True if any(done) else False if len(done) == len(results) else None
        case pb.ALL_SUCCEEDED_OR_FIRST_FAILED:
            return False if not all(done) else True if len(done) == len(results) else None
        case _:
            return any(done) if done else None


@pytest.mark.parametrize("seed", range(300))
def test_a_tree_completes_exactly_when_the_reference_does(seed: int) -> None:
    rng = random.Random(seed)
    numbers = list(range(1, rng.randrange(2, 12)))
    tree = random_tree(rng, numbers)
    waiting = suspension.parse(pb.SuspensionMessage(awaiting_on=tree).SerializeToString())
    arrived: dict[int, bool] = {}
    rng.shuffle(numbers)
    for number in numbers:
        arrived[number] = rng.random() < 0.6
        left = suspension.remaining_after(waiting, [completion_key(number)], [result(number, arrived[number])])
        assert (left is None) == (evaluate(tree, arrived) is not None), (seed, arrived)
        if left is None:
            return
        waiting = left
    raise AssertionError("all notifications have arrived, but the tree is still pending")


@pytest.mark.parametrize("seed", range(300))
def test_notifications_have_the_same_effect_together_and_one_by_one(seed: int) -> None:
    rng = random.Random(seed)
    numbers = list(range(1, rng.randrange(3, 12)))
    waiting = suspension.parse(pb.SuspensionMessage(awaiting_on=random_tree(rng, numbers)).SerializeToString())
    notifications = [(completion_key(number), result(number, rng.random() < 0.6)) for number in rng.sample(numbers, 2)]
    at_once = suspension.remaining_after(
        waiting, [key for key, _ in notifications], [frame for _, frame in notifications]
    )
    one_by_one: Waiting | None = waiting
    for key, frame in notifications:
        if one_by_one is not None:
            one_by_one = suspension.remaining_after(one_by_one, [key], [frame])
    assert at_once == one_by_one


def test_a_plain_race_is_stored_without_a_tree() -> None:
    race = pb.Future(combinator_type=pb.FIRST_COMPLETED, waiting_signals=[1], nested_futures=[pb.Future()])
    race.nested_futures[0].waiting_completions.extend([2, 3])
    waiting = suspension.parse(pb.SuspensionMessage(awaiting_on=race).SerializeToString())
    assert (waiting.completions, waiting.signals, waiting.tree) == ((2, 3), (1,), ())


def nested(depth: int) -> bytes:
    body = pb.FutureLevel(waiting_completions=[1], combinator_type=pb.ALL_COMPLETED).SerializeToString()
    for _ in range(depth - 1):
        body = pb.FutureLevel(nested_futures=[body]).SerializeToString()
    return body


def test_the_depth_of_a_tree_is_limited() -> None:
    assert suspension.parse(nested(suspension.DEPTH_MAX)).completions == (1,)
    with pytest.raises(suspension.TooDeep, match="1000 deep"):
        suspension.parse(nested(suspension.DEPTH_MAX + 1))


@pytest.mark.parametrize("body", [b"", b"\x22\x00", b"\x22\x04\x22\x02\x0a\x00", b"\x22\x05abc"])
def test_a_tree_without_leaves_is_refused(body: bytes) -> None:
    with pytest.raises(InvalidFrame):
        suspension.parse(body)
