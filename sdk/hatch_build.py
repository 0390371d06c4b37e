"""Build hooks of holdfast-sdk, which take its shared metadata and files from the repository's root.

An sdist has no repository around it, so it carries copies of those files in its folder ``repository``.
"""

from __future__ import annotations

import re
import runpy
import tomllib
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

COPIES = "repository"
PROTO = "proto/holdfast_proto"
SHARED_FIELDS = ("requires-python", "license", "authors", "classifiers")


def repository_root(sdk_root: str) -> Path:
    copies = Path(sdk_root, COPIES)
    root = copies if copies.is_dir() else Path(sdk_root).resolve().parent
    if not (root / PROTO).is_dir():
        raise FileNotFoundError(f"{root / PROTO} is missing: build holdfast-sdk in a whole clone, or from its sdist")
    return root


class SharedMetadata(MetadataHookInterface):
    """Fills in the dynamic fields from holdfast-server's pyproject.toml."""

    def update(self, metadata: dict[str, Any]) -> None:
        root = repository_root(self.root)
        server = tomllib.loads((root / "pyproject.toml").read_text(encoding="utf-8"))["project"]
        ranges = {re.split(r"[^\w.-]", requirement)[0]: requirement for requirement in server["dependencies"]}
        metadata.update({field: server[field] for field in SHARED_FIELDS})
        metadata["version"] = runpy.run_path(str(root / PROTO / "version.py"))["VERSION"]
        metadata["dependencies"] = [ranges[name] for name in self.config["dependencies"]]
        # An extra lists a dependency of the server by its name alone.
        metadata["optional-dependencies"] = {
            extra: [ranges.get(item.partition(";")[0], item) for item in server["optional-dependencies"][extra]]
            for extra in self.config["extras"]
        }


class SharedFiles(BuildHookInterface[Any]):
    """Adds holdfast_proto and the license to a wheel or an sdist."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        root = repository_root(self.root)
        if self.target_name == "sdist":
            for path in (PROTO, "pyproject.toml", "LICENSE"):
                build_data["force_include"][str(root / path)] = f"{COPIES}/{path}"
            return
        build_data["extra_metadata"][str(root / "LICENSE")] = "LICENSE"
        if version != "editable":
            build_data["force_include"][str(root / PROTO)] = "holdfast_proto"
