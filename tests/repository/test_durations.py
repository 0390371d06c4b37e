"""The order of the tests gives each worker its share of the slow ones first."""

from types import SimpleNamespace

import pytest

from tests.durations import longest_first


def item(nodeid, slow=None, package=None):
    return SimpleNamespace(
        nodeid=nodeid,
        path=nodeid.partition(":")[0],
        get_closest_marker=lambda name: slow,
        getparent=lambda kind: package,
    )


FAST = [item(f"fast:{number}") for number in range(7)]
SHARING = [item(f"sharing:{number}", pytest.mark.slow.mark) for number in range(3)]
TIMED = [item(f"timed:{seconds}", pytest.mark.slow(seconds).mark) for seconds in (20, 40)]


def test_each_worker_starts_with_its_longest_test_and_a_file_stays_together():
    ordered = longest_first([*FAST, *SHARING, *TIMED], workers=2)
    assert ordered[:6] == [TIMED[1], *FAST[:5]]
    assert ordered[6:] == [TIMED[0], *SHARING, *FAST[5:]]


def test_the_files_of_a_package_stay_together():
    packaged = [item(f"{file}:0", pytest.mark.slow.mark, package="ui") for file in "abcd"]
    assert longest_first([*SHARING, *packaged], workers=2) == [*packaged, *SHARING]


@pytest.mark.parametrize("workers", [1, 4, 20])
@pytest.mark.parametrize("items", [[], FAST, SHARING + TIMED, FAST + SHARING + TIMED])
def test_no_test_is_lost_or_duplicated(items, workers):
    assert sorted(each.nodeid for each in longest_first(items, workers)) == sorted(each.nodeid for each in items)
