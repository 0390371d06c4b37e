"""`ObjectStore` for S3, Google Cloud Storage and Azure, through obstore. Importing it needs the extra ``backup``."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import botocore.exceptions
import botocore.session
import obstore
from obstore.exceptions import AlreadyExistsError, BaseError, NotFoundError
from obstore.store import from_url

from holdfast_cluster.backup.object_store import BadObject, Listed, StoreUnavailable
from holdfast_proto.text import one_line

REQUEST_TIMEOUT = timedelta(seconds=60)
RETRIES_MAX = 2
"""Retries within one request. A node repeats a failed request anyway, and reports the failure meanwhile."""
CREDENTIALS_CACHED = timedelta(minutes=10)
LISTED_AT_ONCE = 1_000
MESSAGE_CHARACTERS_MAX = 400


class CloudStore:
    """Implements `ObjectStore`. Creating it contacts no server."""

    def __init__(self, url: str) -> None:
        self.url = url
        with self._translating_errors():
            options = _s3_options() if url.startswith("s3:") else {}
            self._store = from_url(
                url,
                client_options={
                    "timeout": REQUEST_TIMEOUT,
                    "allow_http": options.get("endpoint", "").startswith("http:"),
                },
                retry_config={"max_retries": RETRIES_MAX, "retry_timeout": REQUEST_TIMEOUT},
                **options,
            )

    def prepare(self) -> None:
        """Do nothing: the bucket must exist, and a prefix needs no preparation."""

    def create(self, key: str, content: bytes) -> bool:
        with self._translating_errors():
            try:
                obstore.put(self._store, key, content, mode="create", use_multipart=False)
            except AlreadyExistsError:
                return False
        return True

    def read(self, key: str, bytes_max: int) -> bytes:
        with self._translating_errors():
            try:
                response = obstore.get(self._store, key)
            except (FileNotFoundError, NotFoundError):
                raise BadObject(f"{self.url}/{key}", "is missing") from None
            if (size := response.meta["size"]) > bytes_max:
                raise BadObject(f"{self.url}/{key}", f"has {size:,} bytes, the limit is {bytes_max:,}")
            return bytes(response.bytes())

    def objects(self, folder: str, after: str = "") -> Iterator[Listed]:
        with self._translating_errors():
            for page in obstore.list(self._store, folder, offset=after or None, chunk_size=LISTED_AT_ONCE):
                yield from (Listed(each["path"], each["size"]) for each in page)

    def folders(self, folder: str = "") -> list[str]:
        with self._translating_errors():
            listing = obstore.list_with_delimiter(self._store, folder or None)
        return sorted(prefix.rstrip("/").rpartition("/")[2] for prefix in listing["common_prefixes"])

    def delete(self, keys: Sequence[str]) -> None:
        with self._translating_errors():
            try:
                obstore.delete(self._store, list(keys))
            except (FileNotFoundError, NotFoundError):  # Google and Azure stop at an object that is already deleted.
                for key in keys:
                    with suppress(FileNotFoundError, NotFoundError):
                        obstore.delete(self._store, key)

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        try:
            yield
        except (BaseError, OSError, ValueError, botocore.exceptions.BotoCoreError) as error:
            message = str(error).partition("\n\nDebug source")[0]
            raise StoreUnavailable(f"{self.url}: {one_line(message, MESSAGE_CHARACTERS_MAX)}") from error


def _s3_options() -> dict[str, Any]:
    """Find credentials, region and endpoint as the AWS CLI does; obstore reads neither profiles nor ``~/.aws``."""
    session = botocore.session.get_session()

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

    variables = (os.environ.get(name) for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"))
    options = {
        "credential_provider": credentials,
        "conditional_put": "etag",
        "region": os.environ.get("AWS_REGION") or session.get_config_variable("region"),
        "endpoint": next(filter(None, variables), session.get_scoped_config().get("endpoint_url")),
    }
    return {name: value for name, value in options.items() if value}
