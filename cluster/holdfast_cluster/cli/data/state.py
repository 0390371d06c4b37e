"""``holdfast state``"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import value_of
from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.dry_run import would
from holdfast_cluster.cli.common.failure import FAILED, NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, confirmed, connected, is_preview, previewed
from holdfast_cluster.cli.common.output import one_line, print_json, print_table, print_value, printable, shown_value
from holdfast_cluster.cli.common.target import body_bytes
from holdfast_partition_processor.model.scope import BadScope, check, split, within

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

VALUE_CHARACTERS_MAX = 200
"""In a table; one value by its name is printed whole."""
PAGE = 200
NAMES_MAX = 10_000
"""Of one key, that `clear --dry-run` lists."""


def _checked(context: click.Context, option: click.Parameter, scope: str | None) -> str:
    scope = scope or ""
    try:
        check(scope, "")
    except BadScope as error:
        raise CommandFailed(str(error), USAGE) from None
    return scope


scoped = click.option("--scope", metavar="NAME", callback=_checked, help="The scope of KEY.")


@click.group()
def state() -> None:
    """Read and edit the state of virtual objects and workflows.

    An edit is applied at once, even while a handler runs: that handler continues with the state that it started with.

    \b
    Examples:
      holdfast state get counter
      holdfast state get counter apples
      holdfast state set counter apples value 7
      holdfast state clear counter apples
    """


@state.command(short_help="Show the state of a key, or which keys have any.")
@click.argument("service")
@click.argument("key", required=False)
@click.argument("name", required=False)
@click.option(
    "--limit", type=click.IntRange(1), default=1_000, show_default=True, help="Keys (or names) shown at most."
)
@scoped
@connected
def get(service: str, key: str | None, name: str | None, limit: int, scope: str, address: str, as_json: bool) -> None:
    """Show state: all of KEY, one value by its NAME, or, without KEY, which keys of SERVICE have state.

    \b
    Examples:
      holdfast state get counter
      holdfast state get counter apples
      holdfast state get counter apples value
    """
    with connect(address) as node:
        if key is None:
            _show_keys(_all_objects(node, service, "", limit), service, scope, as_json)
            return
        found = _all_objects(node, service, within(scope, key), limit)
    entries = {entry.name: entry.value for item in found for entry in item.entries}
    if name is not None:
        _show_value(entries, service, key, name, as_json)
        return
    if as_json:
        print_json({"service": service, "key": key, "state": {n: value_of(v) for n, v in entries.items()}})
        return
    print_table(
        ["name", "value"],
        [[n, one_line(shown_value(v), VALUE_CHARACTERS_MAX)] for n, v in entries.items()],
        empty=f"{service}/{key} has no state",
    )


@state.command("set")
@click.argument("service")
@click.argument("key")
@click.argument("name")
@click.argument("value", type=MAY_BE_EMPTY)
@click.option("--raw", is_flag=True, help="Store VALUE as it is, it need not be JSON.")
@scoped
@previewed
@connected
def set_state(
    service: str, key: str, name: str, value: str, raw: bool, scope: str, address: str, as_json: bool
) -> None:
    """Set the state NAME of one key. VALUE is JSON; "-" reads it from stdin, "@path" from a file.

    \b
    Examples:
      holdfast state set counter apples value 7
      holdfast state set cart ada items '["tea", "milk"]'
    """
    from holdfast_proto import admin_pb2

    content = body_bytes(value, raw, "VALUE")
    if not content and not raw:
        raise CommandFailed("VALUE is empty, which is no JSON; `holdfast state clear` takes a value away", USAGE)
    entry = admin_pb2.StateEntry(name=name, value=content)
    with connect(address) as node:
        if is_preview():
            _would(node, "set", service, key, scope, (name,), as_json)
            return
        request = admin_pb2.EditStateRequest(service=service, key=within(scope, key), set=[entry])
        node.ask(node.admin.EditState, request)
    _done(f"set {name} of {service}/{key}", {"service": service, "key": key, "set": [name]}, as_json)


@state.command(short_help="Clear some or all of a key's state.")
@click.argument("service")
@click.argument("key")
@click.argument("names", nargs=-1)
@scoped
@confirmed
@previewed
@connected
def clear(service: str, key: str, names: tuple[str, ...], scope: str, yes: bool, address: str, as_json: bool) -> None:
    """Clear the state NAMES of one key, or, without NAMES, all of its state (asks for confirmation, unless --yes).

    \b
    Examples:
      holdfast state clear counter apples value
      holdfast state clear counter apples --yes
    """
    from holdfast_proto import admin_pb2

    if is_preview():
        with connect(address) as node:
            _would(node, "clear", service, key, scope, names, as_json)
        return
    if not names and not yes:
        if as_json:
            raise CommandFailed("clearing all state of a key with --json needs --yes", USAGE)
        if not click.confirm(f"Clear all state of {service}/{key}?", err=True):
            raise CommandFailed("nothing was cleared", FAILED)
    request = admin_pb2.EditStateRequest(service=service, key=within(scope, key), clear=names, replace=not names)
    with connect(address) as node:
        node.ask(node.admin.EditState, request)
    what = ", ".join(names) or "all state"
    _done(
        f"cleared {what} of {service}/{key}", {"service": service, "key": key, "cleared": list(names) or "all"}, as_json
    )


def _would(
    node: Connection, verb: str, service: str, key: str, scope: str, names: tuple[str, ...], as_json: bool
) -> None:
    """With what is there now."""
    objects = _all_objects(node, service, within(scope, key), NAMES_MAX)
    found = {entry.name: entry.value for item in objects for entry in item.entries}
    now = {name: found.get(name) for name in names or found}
    shown = [
        f"{n} ({'not set' if v is None else one_line(shown_value(v), VALUE_CHARACTERS_MAX)})" for n, v in now.items()
    ]
    values = {name: None if value is None else value_of(value) for name, value in now.items()}
    would(f"{verb} {', '.join(shown) or 'nothing'} of {service}/{key}", as_json, service=service, key=key, now=values)


def _all_objects(node: Connection, service: str, key: str, limit: int) -> list[admin_pb2.ObjectState]:
    """Page after page. With a key, each page holds more entries of the same object."""
    from holdfast_proto import admin_pb2

    found: list[admin_pb2.ObjectState] = []
    token, left = "", limit
    while left > 0:
        size = min(PAGE, left)
        request = admin_pb2.ListStateRequest(service=service, key=key or None, page_size=size, page_token=token)
        answer = node.ask(node.admin.ListState, request)
        found.extend(answer.objects)
        left -= sum(len(item.entries) for item in answer.objects) if key else len(answer.objects)
        token = answer.next_page_token
        if not token:
            break
    if token:
        click.echo(f"there is more; --limit {limit} ends the list here", err=True)
    return found


def _show_keys(objects: list[admin_pb2.ObjectState], service: str, scope: str, as_json: bool) -> None:
    """Those in all scopes, unless one is given."""
    found = [(*split(item.key), [entry.name for entry in item.entries]) for item in objects]
    found = [item for item in found if not scope or item[0] == scope]
    if as_json:
        keys = [{"key": key, "names": names} | ({"scope": there} if there else {}) for there, key, names in found]
        print_json({"service": service, "keys": keys})
        return
    columns = 3 if any(there for there, _, _ in found) else 2
    rows = [[key, ", ".join(names), there][:columns] for there, key, names in found]
    print_table(["key", "names", "scope"][:columns], rows, empty=f"no key of {service} has state")


def _show_value(entries: dict[str, bytes], service: str, key: str, name: str, as_json: bool) -> None:
    if name not in entries:
        known = f"it has {', '.join(list(entries)[:10])}" if entries else "it has no state"
        raise CommandFailed(f"{service}/{key} has no state {name!r}; {known}", NOT_FOUND)
    if as_json:
        print_json({"service": service, "key": key, "name": name, "value": value_of(entries[name])})
    else:
        print_value(entries[name])


def _done(words: str, document: dict[str, Any], as_json: bool) -> None:
    if as_json:
        print_json(document)
    else:
        click.echo(printable(words))
