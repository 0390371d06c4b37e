"""How the flags of `holdfast server` and `holdfast dev` become a node's configuration."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast_cluster.cli.common.failure import CommandFailed
from holdfast_cluster.cli.node.config import load_config


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HOLDFAST_NODE_DATA_DIR", raising=False)


def test_an_omitted_flag_leaves_the_setting_unchanged() -> None:
    settings = ("node.data_dir=here", "logging.level=debug", "listen.port_base=9000")
    config = load_config(None, None, None, settings, {"node.data_dir": None})
    assert (config.node.data_dir, config.logging.level, config.listen.http) == ("here", "debug", 9000)


def test_a_flag_overrides_the_setting() -> None:
    settings = ("node.data_dir=here", "logging.level=debug", "listen.port_base=9000")
    config = load_config(None, 7000, "error", settings, {"node.data_dir": "there"})
    assert (config.node.data_dir, config.logging.level, config.listen.http) == ("there", "error", 7000)


def test_a_commands_defaults_have_the_lowest_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "holdfast.toml"
    file.write_text("[logging]\nlevel = 'debug'\n")
    defaults = {"node.data_dir": ".holdfast", "logging.level": "warning", "node.stop_grace": "500ms"}
    config = load_config(str(file), None, None, (), {"node.data_dir": None}, defaults)
    assert (config.node.data_dir, config.logging.level, config.node.stop_grace_ms) == (".holdfast", "debug", 500)
    monkeypatch.setenv("HOLDFAST_NODE_DATA_DIR", "/var/lib/holdfast")
    assert load_config(None, None, None, (), {}, defaults).node.data_dir == "/var/lib/holdfast"


def test_an_invalid_setting_is_code_2() -> None:
    for settings in (("node.partitons=4",), ("node.partitions",), ("node.partitions=0",)):
        with pytest.raises(CommandFailed) as caught:
            load_config(None, None, None, settings, {})
        assert caught.value.exit_code == 2
