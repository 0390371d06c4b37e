"""``holdfast config``, and the loading of a node's configuration from the flags of `server` and `dev`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import click

from holdfast_cluster.cli.common.failure import NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.output import print_json, print_table
from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.loading import ConfigError, describe, load


@click.command()
@click.argument("section", required=False)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")
def config(section: str | None, as_json: bool) -> None:
    """List all settings of a node, or those of one SECTION: default, range and meaning.

    A setting is looked up in this order: --set section.name=value, the environment variable HOLDFAST_SECTION_NAME, the
    file given with --config, the default.

    \b
    Examples:
      holdfast config
      holdfast config listen --json
    """
    keys = [key for key in describe() if section is None or key.section == section]
    if not keys:
        known = ", ".join(dict.fromkeys(key.section for key in describe()))
        raise CommandFailed(f"there is no section {section!r}; the sections are {known}", NOT_FOUND)
    if as_json:
        names = ("name", "variable", "kind", "default", "allowed", "meaning")
        print_json({"settings": [{name: getattr(key, name) for name in names} for key in keys]})
        return
    rows = [[key.name, key.default, key.allowed, key.meaning] for key in keys]
    print_table(["setting", "default", "allowed", "meaning"], rows, empty="no settings")


def load_config(
    config_file: str | None,
    port_base: int | None,
    log_level: str | None,
    settings: Sequence[str],
    flags: Mapping[str, object],
    defaults: Mapping[str, object] | None = None,
    secret_variables: Collection[str] = (),
) -> Config:
    """Load the configuration, or raise `CommandFailed` if it is invalid.

    ``settings`` are strings like "node.partitions=8". ``flags`` holds None for options that were not passed.
    ``defaults`` apply to settings that no other source sets. ``secret_variables`` is as for `load`.
    """
    overrides: dict[str, object] = dict(_setting(text) for text in settings)
    given = {"listen.port_base": port_base, "logging.level": log_level, **flags}
    overrides |= {name: value for name, value in given.items() if value is not None}
    try:
        return load(config_file, overrides=overrides, defaults=defaults, secret_variables=secret_variables)
    except ConfigError as error:
        raise CommandFailed(str(error), USAGE) from None


def _setting(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise CommandFailed(
            f"--set {text!r} is not of the form section.name=value; `holdfast config` lists them", USAGE
        )
    return name.strip(), value.strip()
