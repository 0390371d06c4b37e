"""What the numbers in an outbox table allow a new reader to resend."""

import random

import pytest

from holdfast_cluster.programs.sources.outbox import numbering
from holdfast_cluster.programs.sources.outbox.numbering import Lease, resumable, sequence_position

NAME = numbering.PRODUCER_PREFIX + "a"
CLOCK = 1_800_000_000_000_000


def numbered(*counters, name=NAME):
    return [(counter, sequence_position(name, counter, counter)) for counter in counters]


@pytest.mark.parametrize("seed", range(20))
def test_numbers_fit_a_bigint_and_are_read_back(seed):
    chance = random.Random(seed)
    holder = chance.choice([0, 2, chance.randrange(2**22), 2**22 - 1])
    first = chance.choice([1, chance.randrange(1, numbering.COUNTER_MAX), numbering.COUNTER_MAX])
    lease = Lease.of(NAME, holder, first, chance.getrandbits(40))
    assert -(2**63) <= lease.token < 0
    assert (lease.holder, lease.first_counter) == (holder, first % 2**16)
    assert 0 < sequence_position(NAME, seed, first) < numbering.CLOCK_POSITION_MIN
    lone = numbering.lone_position(seed, chance.choice([0, chance.getrandbits(42), 2**42 - 1]))
    assert -(2**63) <= lone < 0
    assert numbering.is_lone_position(seed, lone)
    assert not numbering.is_lone_position(seed + 1, lone)


def test_a_process_id_that_does_not_fit_is_unknown():
    assert Lease.of(NAME, 2**22 + 5, 0, 0).holder == numbering.UNKNOWN_HOLDER


@pytest.mark.parametrize(
    ("first", "rows", "ids"),
    [
        (5, numbered(5, 6, 7), [5, 6, 7]),
        (65_535, numbered(65_535, 65_536), [65_535, 65_536]),
        (5, numbered(5, 7), [5]),
        (5, numbered(6, 7), []),
        (5, numbered(5, 6, name=NAME + "other"), []),
        (5, [(1, 1), *numbered(5), (9, numbered(5)[0][1]), *numbered(6), (2, b"x")], [5, 6]),
        (5, [*numbered(5), (6, CLOCK)], [5, 6]),
    ],
)
def test_only_the_unbroken_start_of_the_sequence_is_resent(first, rows, ids):
    assert list(resumable(Lease.of(NAME, 0, first, 0), rows)) == ids


def test_positions_of_an_earlier_release_need_only_ascend():
    rows = [(1, CLOCK), (2, CLOCK), (3, CLOCK + 1_000)]
    assert resumable(Lease("3f2a", CLOCK + 2_000), rows) == {1: CLOCK, 3: CLOCK + 1_000}
