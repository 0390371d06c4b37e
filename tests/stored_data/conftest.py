"""Lets pytest explain the failed assertions of the apps' functions ``finish``."""

import pytest

pytest.register_assert_rewrite("tests.stored_data.apps", "tests.stored_data.round")
