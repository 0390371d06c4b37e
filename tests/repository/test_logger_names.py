"""Operators select log lines by the names of loggers, so a logger keeps its released name when its module moves."""

import re
from pathlib import Path

from tests.repository.sources import modules

RELEASED = Path(__file__).with_name("logger_names.txt")
GET_LOGGER = re.compile(r'getLogger\((?:__name__|"(holdfast[\w.]*)")\)')


def test_the_loggers_keep_their_names():
    found = {name or module.title for module in modules() for name in GET_LOGGER.findall(module.path.read_text())}
    released = set(RELEASED.read_text().split())
    assert not released - found, "a module that has moved must pass its earlier name to getLogger"
    assert not found - released, f"add the new loggers to {RELEASED.name}"
