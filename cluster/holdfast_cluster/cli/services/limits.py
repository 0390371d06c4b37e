"""``holdfast limits``"""

from __future__ import annotations

from typing import Any

import click

from holdfast_cluster.cli.common.connection import Connection, connect
from holdfast_cluster.cli.common.failure import NOT_FOUND, USAGE, CommandFailed
from holdfast_cluster.cli.common.options import MAY_BE_EMPTY, client_options, dry_run_option, is_dry_run
from holdfast_cluster.cli.common.output import note, print_json, print_table
from holdfast_partition_processor.model.limits.flow import UNLIMITED, UNLIMITED_AT_ONCE

USAGE_QUERY = "SELECT * FROM limits ORDER BY waiting DESC, running DESC, name LIMIT {}"
RULES_QUERY = "SELECT * FROM limit_rules ORDER BY pattern"


@click.group()
def limits() -> None:
    """Manage concurrency and rate limits.

    Limits set here override those in the code, without a deployment.

    \b
    Examples:
      holdfast limits list
      holdfast limits set greeter/greet --at-once 20 --rate 300/m
      holdfast limits set "tenant:*" --at-once 2
    """


@limits.command("list", short_help="List limits, their usage, and the rules.")
@click.option("--limit", type=click.IntRange(1), default=100, show_default=True, help="Maximum number to list.")
@client_options
def list_limits(limit: int, address: str, as_json: bool) -> None:
    """List limits with running or waiting calls, longest queue first, and the rules set by operators.

    \b
    Example:
      holdfast limits list --limit 10
    """
    with connect(address) as node:
        used, rules = _rows(node, USAGE_QUERY.format(limit)), _rows(node, RULES_QUERY)
    if as_json:
        print_json({"limits": used, "rules": rules})
        return
    print_table(
        ["limit", "at once>", "rate", "running>", "waiting>", "next waiting since", "rate used"],
        [[row["name"], *_format_limits(row), *_format_usage(row)] for row in used],
        empty="no calls are running or waiting under a limit",
    )
    if rules:
        click.echo()
        lines = [[row["pattern"], *_format_limits(row), row["description"] or ""] for row in rules]
        print_table(["rule", "at once>", "rate", "description"], lines, empty="")


def _parse_at_once(_context: click.Context, _option: click.Parameter, text: str | None) -> int | None:
    if text is None:
        return None
    if text == UNLIMITED:
        return UNLIMITED_AT_ONCE
    if not (text.isascii() and text.isdigit() and len(text) < len(str(UNLIMITED_AT_ONCE))):
        raise click.BadParameter(f"{text!r} is neither a number from 0 to {UNLIMITED_AT_ONCE - 1} nor {UNLIMITED!r}")
    return int(text)


@limits.command("set", short_help="Set a concurrency or rate limit.")
@click.argument("pattern")
@click.option(
    "--at-once",
    callback=_parse_at_once,
    metavar="N",
    help="How many may run at once, or unlimited; 0 lets nothing start.",
)
@click.option("--rate", metavar="RATE", help="How many may start per period: 10/s, 300/m, 5/10s, or unlimited.")
@click.option("--burst", type=click.IntRange(0), default=0, metavar="N", help="Largest burst. Default: all of --rate.")
@click.option("--description", type=MAY_BE_EMPTY, metavar="TEXT", help="The reason, for other operators.")
@dry_run_option
@client_options
def set_limit(
    pattern: str,
    at_once: int | None,
    rate: str | None,
    burst: int,
    description: str | None,
    address: str,
    as_json: bool,
) -> None:
    """Set the limit PATTERN on all nodes, immediately. An omitted --at-once, --rate or --description stays as it is.

    PATTERN is the name of a service, a handler or another limit; a * matches the rest of a name part.

    A rule for tenant:ada beats one for all tenants, and what a rule does not set comes from a wider rule or the code. A
    call that is already running counts against a new limit only if it started with that limit's name.

    \b
    Examples:
      holdfast limits set greeter/greet --at-once 20
      holdfast limits set "tenant:*" --at-once 2 --rate 60/m
      holdfast limits set model --rate unlimited
      holdfast limits set bank --at-once 0 --description "the bank is closed"
    """
    if at_once is None and not rate:
        raise CommandFailed("pass --at-once, --rate or both", USAGE)
    if burst and not rate:
        raise CommandFailed("--burst needs --rate", USAGE)
    from holdfast_proto import admin_pb2

    with connect(address) as node:
        existing = _rule(node, pattern.strip())
        if existing is not None and description is None:
            description = existing["description"]
        if existing is not None and not existing["disabled"]:
            at_once = existing["at_once"] if at_once is None else at_once
            if rate is None:
                rate, burst = existing["rate"], existing["burst"]
        rule = admin_pb2.LimitRule(
            pattern=pattern, at_once=at_once, rate=rate or "", burst=burst, description=description or ""
        )
        request = admin_pb2.SetLimitRequest(
            rule=rule, dry_run=is_dry_run(), expected_version=0 if existing is None else existing["version"]
        )
        response = node.rpc(node.admin.SetLimit, request)
        known = _is_known(node, pattern)
    if existing is not None and existing["at_once"] == 0 and not existing["disabled"] and at_once:
        note(f"{pattern} was paused; this limit lets its calls start again")
    if not known:
        note(f"no handler {pattern} is registered; the rule applies to any limit with that name")
    stored = {"at_once": at_once, "rate": response.rule.rate or None, "burst": burst}
    if as_json:
        print_json({"pattern": pattern, "version": response.rule.version, **stored, "dry_run": is_dry_run()})
    else:
        values = _format_limits(stored)
        parts = [f"{name} {text or 'not overridden'}" for name, text in zip(("at once", "rate"), values, strict=True)]
        click.echo(f"{'would set' if is_dry_run() else 'set'} the limit {pattern}: {', '.join(parts)}")


@limits.command(short_help="Remove an override.")
@click.argument("pattern")
@dry_run_option
@client_options
def reset(pattern: str, address: str, as_json: bool) -> None:
    """Remove the override for PATTERN: the limit in the code applies again.

    \b
    Example:
      holdfast limits reset greeter/greet
    """
    from holdfast_proto import admin_pb2

    request = admin_pb2.SetLimitRequest(rule=admin_pb2.LimitRule(pattern=pattern), remove=True, dry_run=is_dry_run())
    with connect(address) as node:
        node.rpc(node.admin.SetLimit, request)
    if as_json:
        print_json({"pattern": pattern, "dry_run": is_dry_run()})
    else:
        click.echo(f"{'would reset' if is_dry_run() else 'reset'} the limit {pattern}")


def _rule(node: Connection, pattern: str) -> dict[str, Any] | None:
    try:
        return next((row for row in _rows(node, RULES_QUERY) if row["pattern"] == pattern), None)
    except CommandFailed as error:
        if error.exit_code != NOT_FOUND:
            raise
        return None  # The rule may be the first thing in its namespace.


def _is_known(node: Connection, pattern: str) -> bool:
    """Return False if the pattern looks like the name of a handler and no such handler is registered."""
    from holdfast_proto import admin_pb2

    service, slash, handler = pattern.partition("/")
    if not slash or not set(pattern).isdisjoint(":*@"):
        return True
    try:
        found = node.rpc(node.admin.GetService, admin_pb2.GetServiceRequest(name=service))
    except CommandFailed as error:
        if error.exit_code != NOT_FOUND:
            raise
        return False
    return any(each.name == handler for each in found.manifest.handlers)


def _rows(node: Connection, statement: str) -> list[dict[str, Any]]:
    columns, rows = node.query(statement)
    return [dict(zip(columns, row, strict=True)) for row in rows]


def _format_usage(row: dict[str, Any]) -> list[str]:
    """Format the usage of a limit."""
    rate = [] if row["rate_used"] is None else [f"{row['rate_used']:,}"]
    pause = [f"paused until {row['paused_until']}"] if row["paused_until"] else []
    return [f"{row['running']:,}", f"{row['waiting']:,}", row["next_since"] or "", "; ".join(rate + pause)]


def _format_limits(row: dict[str, Any]) -> list[str]:
    """Format the concurrency and the rate of a limit or rule."""
    burst = f" (bursts of {row['burst']:,})" if row["burst"] else ""
    at_once = "" if row["at_once"] is None else f"{row['at_once']:,}"
    if row["at_once"] == UNLIMITED_AT_ONCE:
        at_once = UNLIMITED
    return [at_once, f"{row['rate']}{burst}" if row["rate"] else ""]
