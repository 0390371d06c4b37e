"""Configures clients of S3, Google Cloud Storage and Azure. Importing it needs the extra ``backup`` or ``blobs``."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import botocore.exceptions
import botocore.session
import obstore
from obstore.exceptions import BaseError, NotFoundError
from obstore.store import ObjectStore as Client
from obstore.store import from_url

from holdfast_proto.notation.text import one_line
from holdfast_proto.tls import read_pem

REQUEST_TIMEOUT = timedelta(seconds=60)
CONNECT_TIMEOUT = timedelta(seconds=30)
"""obstore includes the look-up of the name, for which a dead name server costs five seconds for each search domain."""
SILENCE_TIMEOUT = timedelta(seconds=120)
"""Applies to requests with a longer timeout. It includes the time for sending one part of an upload."""
RETRIES_MAX = 2
"""Retries within one request. Nodes and steps repeat a failed request anyway, and report the failure meanwhile."""
CLIENT_SECONDS_MAX = 600.0
"""Age at which a client is replaced, so that a rotated key comes into use before the old one is revoked."""
CREDENTIALS_CACHED = timedelta(minutes=10)
MESSAGE_CHARACTERS_MAX = 400

NOT_FOUND = (FileNotFoundError, NotFoundError)
ERRORS: tuple[type[Exception], ...] = (BaseError, OSError, ValueError, botocore.exceptions.BotoCoreError)
_CERTIFICATE_REFUSED = re.compile(r"InvalidCertificate\(\s*(\w+)")
_ENDPOINT_VARIABLES = {
    "s3": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
    "gs": ("GOOGLE_BASE_URL",),
    "az": ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
}


def describe_error(url: str, error: Exception, context: str = "") -> str:
    """Return one of `ERRORS` as one line, after ``context``."""
    message, _, details = str(error).partition("\n\nDebug source")
    if refused := _CERTIFICATE_REFUSED.search(details):
        variable = "AWS_CA_BUNDLE" if url.startswith("s3:") else "SSL_CERT_FILE"
        context = f"the server's certificate is refused ({refused[1]}; {variable} names other authorities): "
    return f"{context}{one_line(message, MESSAGE_CHARACTERS_MAX)}"


def delete_objects(client: Client, names: Sequence[str]) -> None:
    """Delete those of the objects that exist."""
    try:
        obstore.delete(client, list(names))
    except NOT_FOUND:  # Google and Azure stop at an object that is already deleted.
        for name in names:
            with suppress(*NOT_FOUND):
                obstore.delete(client, name)


def new_client(
    url: str, *, checksums: bool, timeout: timedelta = REQUEST_TIMEOUT, headers: Mapping[str, str] | None = None
) -> Client:
    """Configure a client from the environment, and from the files that it names. Each request has ``headers``."""
    scheme = url.partition(":")[0]
    endpoint = next(filter(None, map(os.environ.get, _ENDPOINT_VARIABLES[scheme])), "")
    options: dict[str, Any] = {}
    http: Any = {"timeout": timeout, "connect_timeout": CONNECT_TIMEOUT, "read_timeout": SILENCE_TIMEOUT}
    if scheme == "s3":
        session = botocore.session.get_session()
        endpoint = endpoint or session.get_scoped_config().get("endpoint_url", "")
        options = _s3_options(session, endpoint, checksums=checksums)
        bundle = session.get_config_variable("ca_bundle") or os.environ.get("REQUESTS_CA_BUNDLE")
        if bundle and not endpoint.startswith("http:"):
            http["root_certificate"] = _read_authorities(bundle)
    if headers:
        http["default_headers"] = dict(headers)
    http["allow_http"] = endpoint.startswith("http:")
    return from_url(
        url, client_options=http, retry_config={"max_retries": RETRIES_MAX, "retry_timeout": REQUEST_TIMEOUT}, **options
    )


def _read_authorities(path: str) -> bytes:
    """Raises ValueError."""
    try:
        return read_pem(os.path.expanduser(path))
    except OSError as error:
        source = "AWS_CA_BUNDLE, ca_bundle in the profile, or REQUESTS_CA_BUNDLE"
        raise ValueError(f"the CA bundle ({source}): {error}") from error


def _s3_options(session: botocore.session.Session, endpoint: str, *, checksums: bool) -> dict[str, Any]:
    """Find credentials, region and endpoint as the AWS CLI does; obstore reads neither profiles nor ``~/.aws``."""

    def credentials() -> dict[str, Any]:
        found = session.get_credentials()
        if found is None:
            raise botocore.exceptions.NoCredentialsError
        frozen = found.get_frozen_credentials()
        return {
            "access_key_id": frozen.access_key,
            "secret_access_key": frozen.secret_key,
            "token": frozen.token,
            "expires_at": datetime.now(UTC) + CREDENTIALS_CACHED,
        }

    options = {
        "credential_provider": credentials,
        "conditional_put": "etag",
        "copy_if_not_exists": "multipart",
        "region": os.environ.get("AWS_REGION") or session.get_config_variable("region"),
        "endpoint": endpoint,
        "checksum_algorithm": "SHA256" if checksums else "",
    }
    return {name: value for name, value in options.items() if value}
