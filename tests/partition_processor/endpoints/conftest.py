"""The tests of endpoints use the invoker's fixtures, and its event loop that leaves out stalls."""

from tests.partition_processor.invoker.conftest import bench, closed_port, endpoint  # noqa: F401
from tests.steady_loop import pytest_asyncio_loop_factories  # noqa: F401
