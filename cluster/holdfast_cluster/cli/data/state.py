"""``holdfast state``"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

import click

from holdfast_cluster.admin.documents import value_of
from holdfast_cluster.cli.common.confirmation import confirm
from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.failure import FAILED, NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, client_options, dry_run_option, is_dry_run, yes_option
from holdfast_cluster.cli.common.output import (
    format_value,
    note,
    one_line,
    print_json,
    print_table,
    print_value,
    printable,
)
from holdfast_cluster.cli.common.target import body_bytes
from holdfast_cluster.cli.data.list_items import read_list
from holdfast_partition_processor.model.features.scope import BadScope, check, split, within
from holdfast_proto.values.notes import without_note

if TYPE_CHECKING:
    from holdfast_proto import admin_pb2

VALUE_CHARACTERS_MAX = 200
"""Values in tables are truncated to this length; a value requested by name is printed in full."""
PAGE = 200
NAMES_MAX = 10_000
"""Maximum number of a key's state names that `clear --dry-run` lists."""


def _check_scope(context: click.Context, option: click.Parameter, scope: str | None) -> str:
    scope = scope or ""
    try:
        check(scope, "")
    except BadScope as error:
        raise CommandFailed(str(error), USAGE) from None
    return scope


scope_option = click.option("--scope", metavar="NAME", callback=_check_scope, help="The scope of KEY.")


@click.group()
def state() -> None:
    """Read and edit the state of virtual objects and workflows.

    An edit is applied at once, even while a handler runs, which may miss or overwrite it.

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
    "--limit", type=click.IntRange(1), default=1_000, show_default=True, help="Maximum number of keys, names or items."
)
@click.option("--list", "is_list", is_flag=True, help="NAME is a list, even if a value has the same name.")
@scope_option
@client_options
def get(
    service: str, key: str | None, name: str | None, limit: int, is_list: bool, scope: str, address: str, as_json: bool
) -> None:
    """Show state: all of KEY, one value or list by its NAME, or, without KEY, which keys of SERVICE have state.

    Of a long list, the newest items are shown. Without KEY, each key shows the names of up to 20 values and 20 lists.

    \b
    Examples:
      holdfast state get counter
      holdfast state get counter apples
      holdfast state get counter apples value
    """
    if is_list and name is None:
        raise CommandFailed("--list needs the NAME of a list", USAGE)
    with connect(address) as node:
        if key is None:
            _show_keys(_all_objects(node, service, "", limit), service, scope, as_json)
            return
        if name is None:
            found = _all_objects(node, service, within(scope, key), limit)
        else:
            found = [] if is_list else _with_names(node, service, within(scope, key), [name])
        entries = {entry.name: entry.value for item in found for entry in item.entries}
        lists = {each.name: each for item in found for each in item.lists}
        if name is not None and (is_list or (name in lists and name not in entries)):
            _show_list(node, service, key=key, scope=scope, name=name, limit=limit, as_json=as_json)
            return
    if name is not None:
        _show_value(entries, list(lists), service=service, key=key, name=name, as_json=as_json)
        return
    if as_json:
        summaries = {n: {"length": each.length, "size_bytes": each.size_bytes} for n, each in lists.items()}
        values = {n: value_of(v) for n, v in entries.items()}
        print_json({"service": service, "key": key, "state": values} | ({"lists": summaries} if lists else {}))
        return
    print_table(
        ["name", "value"],
        [[n, one_line(format_value(v), VALUE_CHARACTERS_MAX)] for n, v in entries.items()]
        + [[n, f"({_describe_list(each)})"] for n, each in lists.items()],
        empty=f"{service}/{key} has no state",
    )


@state.command("set")
@click.argument("service")
@click.argument("key")
@click.argument("name")
@click.argument("value", type=MAY_BE_EMPTY)
@click.option("--raw", is_flag=True, help="Store VALUE unchanged; it need not be JSON.")
@scope_option
@dry_run_option
@client_options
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
        raise CommandFailed("VALUE is empty, which is not JSON; `holdfast state clear` removes a value", USAGE)
    entry = admin_pb2.StateEntry(name=name, value=content)
    with connect(address) as node:
        if is_dry_run():
            _print_edit(node, "set", service=service, key=key, scope=scope, names=(name,), as_json=as_json)
            return
        request = admin_pb2.EditStateRequest(service=service, key=within(scope, key), set=[entry])
        node.rpc(node.admin.EditState, request)
    _print_outcome(f"set {name} of {service}/{key}", {"service": service, "key": key, "set": [name]}, as_json)


@state.command(short_help="Clear some or all of a key's state.")
@click.argument("service")
@click.argument("key")
@click.argument("names", nargs=-1)
@click.option("--list", "are_lists", is_flag=True, help="NAMES are lists, not values.")
@scope_option
@yes_option
@dry_run_option
@client_options
def clear(
    service: str, key: str, names: tuple[str, ...], are_lists: bool, scope: str, yes: bool, address: str, as_json: bool
) -> None:
    """Clear the state NAMES of one key, or, without NAMES, all of its state after confirmation.

    \b
    Examples:
      holdfast state clear counter apples value
      holdfast state clear chat ada --list messages
      holdfast state clear counter apples --yes
    """
    from holdfast_proto import admin_pb2

    if are_lists and not names:
        raise CommandFailed("--list needs the NAMES of lists", USAGE)
    if is_dry_run():
        with connect(address) as node:
            _print_edit(
                node, "clear", service=service, key=key, scope=scope, names=names, as_json=as_json, are_lists=are_lists
            )
        return
    if not names and not yes:
        if as_json:
            raise CommandFailed("clearing all state of a key with --json needs --yes", USAGE)
        confirm(f"Clear all state of {service}/{key}?", declined="nothing was cleared")
    request = admin_pb2.EditStateRequest(service=service, key=within(scope, key), replace=not names)
    (request.clear_lists if are_lists else request.clear).extend(names)
    with connect(address) as node:
        node.rpc(node.admin.EditState, request)
    cleared = ", ".join(names) or "all state"
    _print_outcome(
        f"cleared {cleared} of {service}/{key}",
        {"service": service, "key": key, "cleared": list(names) or "all"},
        as_json,
    )


def _print_edit(
    node: Connection,
    verb: str,
    service: str,
    key: str,
    scope: str,
    names: tuple[str, ...],
    as_json: bool,
    are_lists: bool = False,
) -> None:
    """Print what an edit would change, with the current values."""
    stored_key = within(scope, key)
    objects = (
        _with_names(node, service, stored_key, names) if names else _all_objects(node, service, stored_key, NAMES_MAX)
    )
    found = {entry.name: entry.value for item in objects for entry in item.entries}
    lists = {each.name: _describe_list(each) for item in objects for each in item.lists}
    for name in names:
        if (name in lists) != (name in found) and (name in lists) != are_lists:
            problem = "a value, not a list" if are_lists else "a list, which can only be cleared, with --list"
            raise CommandFailed(f"state {name!r} is {problem}", USAGE)
    now = {} if are_lists else {name: found.get(name) for name in names or found}
    if names:
        lists = {name: lists.get(name, "empty") for name in names if are_lists}
    descriptions = [
        f"{n} ({'not set' if v is None else one_line(format_value(v), VALUE_CHARACTERS_MAX)})" for n, v in now.items()
    ] + [f"{name} ({text})" for name, text in lists.items()]
    values = {name: None if value is None else value_of(value) for name, value in now.items()}
    print_dry_run(
        f"{verb} {', '.join(descriptions) or 'nothing'} of {service}/{key}",
        as_json,
        service=service,
        key=key,
        now=values,
        **({"lists": list(lists)} if lists else {}),
    )


def _with_names(node: Connection, service: str, key: str, names: Collection[str]) -> list[admin_pb2.ObjectState]:
    """Fetch all pages of one key. Only the entries with these names keep their values."""
    from holdfast_proto import admin_pb2

    found: list[admin_pb2.ObjectState] = []
    request = admin_pb2.ListStateRequest(service=service, key=key, page_size=PAGE)
    while True:
        response = node.rpc(node.admin.ListState, request)
        for item in response.objects:
            entries = [each if each.name in names else admin_pb2.StateEntry(name=each.name) for each in item.entries]
            found.append(admin_pb2.ObjectState(entries=entries, lists=item.lists))
        if not response.next_page_token:
            return found
        request.page_token = response.next_page_token


def _all_objects(node: Connection, service: str, key: str, limit: int) -> list[admin_pb2.ObjectState]:
    """Fetch all pages, up to ``limit``. With a key, each page holds further entries of the same object."""
    from holdfast_proto import admin_pb2

    found: list[admin_pb2.ObjectState] = []
    token, remaining = "", limit
    while remaining > 0:
        size = min(PAGE, remaining)
        request = admin_pb2.ListStateRequest(service=service, key=key or None, page_size=size, page_token=token)
        response = node.rpc(node.admin.ListState, request)
        found.extend(response.objects)
        remaining -= sum(len(item.entries) for item in response.objects) if key else len(response.objects)
        token = response.next_page_token
        if not token:
            break
    if token:
        note(f"the list was cut off by --limit {limit}; there is more", more=True)
    return found


def _show_keys(objects: list[admin_pb2.ObjectState], service: str, scope: str, as_json: bool) -> None:
    """Print the keys in ``scope``, or in all scopes if it is empty."""
    found = [
        (*split(item.key), [each.name for each in item.entries] + [each.name for each in item.lists])
        for item in objects
    ]
    found = [item for item in found if not scope or item[0] == scope]
    if as_json:
        keys = [
            {"key": key, "names": names} | ({"scope": key_scope} if key_scope else {})
            for key_scope, key, names in found
        ]
        print_json({"service": service, "keys": keys})
        return
    columns = 3 if any(key_scope for key_scope, _, _ in found) else 2
    rows = [[key, ", ".join(names), key_scope][:columns] for key_scope, key, names in found]
    print_table(["key", "names", "scope"][:columns], rows, empty=f"no key of {service} has state")


def _describe_list(summary: admin_pb2.StateListSummary) -> str:
    return f"a list of {summary.length:,} item{'s' * (summary.length != 1)}, {summary.size_bytes:,} bytes"


def _show_list(node: Connection, service: str, key: str, scope: str, name: str, limit: int, as_json: bool) -> None:
    """Print the newest ``limit`` items of a list, with their indexes."""
    from holdfast_proto import admin_pb2

    stored_key = within(scope, key)
    head = node.rpc(
        node.admin.ReadList, admin_pb2.ReadListRequest(service=service, key=stored_key, name=name, page_size=1)
    )
    length, start = head.end - head.first, max(head.first, head.end - limit)
    if not length:
        raise CommandFailed(f"{service}/{key} has no list {name!r}", NOT_FOUND)
    items = list(
        read_list(node, service, key=stored_key, name=name, position=start, end=head.end, created=head.created)
    )
    if len(items) < head.end - start:
        raise CommandFailed(f"items of the list {name!r} were removed while it was read; try again", FAILED)
    if length > limit:
        note(f"the list has {length:,} items; --limit {limit} shows the newest", more=True)
    if as_json:
        values = [value_of(item) for item in items]
        print_json({"service": service, "key": key, "name": name, "length": length, "items": values})
        return
    texts = (one_line(format_value(item), VALUE_CHARACTERS_MAX) for item in items)
    rows = [[str(index), text] for index, text in enumerate(texts, start - head.first)]
    print_table(["index>", "item"], rows, empty="the list is empty")


def _show_value(entries: dict[str, bytes], lists: list[str], service: str, key: str, name: str, as_json: bool) -> None:
    if name not in entries:
        known = f"it has {', '.join([*entries, *lists][:10])}" if entries or lists else "it has no state"
        raise CommandFailed(f"{service}/{key} has no state {name!r}; {known}", NOT_FOUND)
    if as_json:
        print_json({"service": service, "key": key, "name": name, "value": value_of(entries[name])})
    else:
        print_value(without_note(entries[name]))


def _print_outcome(message: str, document: dict[str, Any], as_json: bool) -> None:
    if as_json:
        print_json(document)
    else:
        click.echo(printable(message))
