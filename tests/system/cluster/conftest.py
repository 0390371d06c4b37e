"""Fixtures of the tests with real clusters."""

from contextlib import ExitStack

import pytest


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack
