"""Checks that an adapter's framework is installed, in a version that the adapter supports."""

from __future__ import annotations

import re
from importlib import metadata

from holdfast_proto.installation import install_hint, missing_extra

SUPPORTED = {
    "pydantic-ai": ("pydantic-ai-slim", "2.82", "3"),
    "openai-agents": ("openai-agents", "0.28", "0.29"),
    "langgraph": ("langgraph", "1.3.6", "1.4"),
}
"""For each extra: its distribution, the oldest supported version, and the first unsupported one. A test compares them
with pyproject.toml, which does not bind a user who installs the framework without the extra."""


def require_framework(module: str, extra: str) -> None:
    """Raise ImportError unless the adapter ``module`` can use its framework. Call it before importing the framework."""
    distribution, oldest, unsupported = SUPPORTED[extra]
    try:
        installed = metadata.version(distribution)
    except metadata.PackageNotFoundError:
        raise missing_extra(module, extra) from None
    if not _numbers(oldest) <= _numbers(installed) < _numbers(unsupported):
        raise ImportError(
            f"{module} supports {distribution}>={oldest},<{unsupported}, but {installed} is installed: "
            f"{install_hint(extra)}"
        )


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:3]))
