"""``holdfast token``"""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import click

from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.durations import DurationType
from holdfast_cluster.cli.common.options import dry_run_option, is_dry_run
from holdfast_cluster.core.security.permissions import ROLES


@click.command()
@click.argument("name")
@click.option(
    "--role", type=click.Choice(tuple(ROLES), case_sensitive=False), required=True, help="The token's permissions."
)
@click.option(
    "--service",
    "services",
    multiple=True,
    metavar="NAME",
    help="Limit the token to this service, or to a prefix followed by *; repeatable.",
)
@click.option(
    "--namespace",
    "namespaces",
    multiple=True,
    metavar="NAME",
    help="Limit the token to this namespace; repeatable. * allows all.  [default: default; all for an admin]",
)
@click.option("--file", "path", metavar="FILE", help="Add its entry to this file (security.tokens of the nodes).")
@click.option("--expires", "expires_s", type=DurationType(), help="How long it is valid, like 90d.  [default: forever]")
@dry_run_option
def token(
    name: str,
    role: str,
    services: tuple[str, ...],
    namespaces: tuple[str, ...],
    path: str | None,
    expires_s: float | None,
) -> None:
    """Create a token for NAME, and print it. It can't be shown again.

    Nodes keep only a hash, in the TOML file that `security.tokens` names, and reload that file when it changes. Without
    --file the entry is printed too, to be added by hand. To revoke a token, remove its entry.

    --file keeps the file's owner, group and mode, also under sudo. If the file is a symbolic link, the command changes
    its target.

    From seven days before a token expires, `holdfast status` warns of it, if a node has seen it in the last 25 hours.
    A sign-on provider's tokens raise no warning, because they are meant to be short-lived.

    \b
    Roles:
      status-only  read status and metrics, but no inputs, results or state
      read-only    read everything but public logs
      ingress      call services, use public logs
      worker       serve the services that --service names, and send to them
      operator     all of these, and manage invocations and deployments
      admin        everything

    \b
    Examples:
      holdfast token prometheus --role read-only --file /etc/holdfast/tokens.toml
      holdfast token shop --role ingress --expires 90d
      holdfast token checkout-team --role operator --service cart --service 'checkout.*'
      holdfast token testers --role operator --namespace staging
      holdfast token billing --role worker --service invoices --service 'billing.*'
    """
    from holdfast_cluster.cli.common.failure import FAILED, USAGE, CommandFailed
    from holdfast_cluster.core.security.tokens import (
        NAME,
        BadEntry,
        TokensError,
        add_entry,
        check_namespaces,
        check_services,
        digest,
        make_token,
    )

    if not NAME.fullmatch(name):
        raise CommandFailed(f"name {name!r} must be 1 to 41 characters of a-z, 0-9 and -, and not start with -", USAGE)
    try:
        check_services(role, services or None)
    except BadEntry as error:
        raise CommandFailed(f"--service: {error}", USAGE) from None
    try:
        check_namespaces(namespaces or None)
    except BadEntry as error:
        raise CommandFailed(f"--namespace: {error}", USAGE) from None
    if is_dry_run():
        limit = f" for {', '.join(services)}" if services else ""
        limit += f" in {', '.join(namespaces)}" if namespaces else ""
        print_dry_run(
            f"create a token with the role {role}{limit}" + (f" and add [{name}] to {path}" if path else ""),
            as_json=False,
        )
        return
    secret = make_token(name)
    entry = f'[{name}]\nrole = "{role}"\nsha256 = "{digest(secret)}"\n'
    if services:
        entry += f"services = {json.dumps(services)}\n"
    if namespaces:
        entry += f"namespaces = {json.dumps(namespaces)}\n"
    if expires_s is not None:
        entry += f"expires = {datetime.now(UTC) + timedelta(seconds=expires_s):%Y-%m-%dT%H:%M:%SZ}\n"
    if path is not None:
        try:
            add_entry(path, name, entry)
        except TokensError as error:
            raise CommandFailed(str(error), FAILED) from error
    else:
        click.echo(entry)
    click.echo(secret)
