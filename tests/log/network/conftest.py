from tests.steady_loop import pytest_asyncio_loop_factories  # noqa: F401
