"""Copies the pages of the manual into the wheel, so that the web UI can show the manual of its own version."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ManualHook(BuildHookInterface[Any]):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version != "editable":  # An editable installation reads docs/ itself.
            for page in sorted(Path(self.root, "docs").glob("*.md")):
                build_data["force_include"][str(page)] = f"holdfast_cluster/admin/ui/manual_pages/{page.name}"
