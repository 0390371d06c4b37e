"""``holdfast identity``"""

from __future__ import annotations

import click

from holdfast_cluster.cli.common.dry_run import print_dry_run
from holdfast_cluster.cli.common.options import dry_run_option, is_dry_run


@click.command()
@click.argument("path", metavar="FILE")
@dry_run_option
def identity(path: str) -> None:
    """Show the public key of the key pair in FILE, which is created if it does not exist.

    Nodes sign requests to HTTP endpoints with the key in `security.identity_key`. Endpoints are given the public key
    (identityKeys in TypeScript, identity_keys in Python) and refuse all other callers. To rotate the key, first give
    them the new one alongside the old one, then replace the file on all nodes: they reload it.
    HOLDFAST_IDENTITY_KEYS takes several keys, separated by commas.

    \b
    Examples:
      holdfast identity /etc/holdfast/identity.pem
    """
    import os
    from pathlib import Path

    from holdfast_cluster.cli.common.failure import FAILED, CommandFailed
    from holdfast_partition_processor.endpoints.http.request_identity import make_key, public_key
    from holdfast_proto.tls import read_pem

    if is_dry_run() and not Path(path).exists():
        print_dry_run(f"create a key in {path}", as_json=False)
        return
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(make_key())
    except FileExistsError:
        pass
    except OSError as error:
        raise CommandFailed(f"{path} can't be written: {error.strerror}", FAILED) from error
    try:
        click.echo(public_key(read_pem(path, "private key"), path))
    except OSError as error:
        raise CommandFailed(str(error), FAILED) from error
