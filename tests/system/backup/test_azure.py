"""The uploader and the restore against Azurite."""

import base64

import pytest

from holdfast_cluster.core.backup.archive import open_store
from holdfast_cluster.core.backup.object_store import StoreUnavailable
from tests.cluster.backup.site import Site, flush, write

pytestmark = pytest.mark.slow


async def test_a_backup_in_azure_is_verified_and_restored(azure, tmp_path):
    site = Site(tmp_path, azure)
    async with site.node() as node:
        await write(node, "first")
        between = await flush(node)
        await write(node, "second")
        await flush(node)
    verified = await site.run("backup", "verify", site.url, "--all")
    assert verified.exit_code == 0, verified.output
    assert await site.restored("--until", between) == {"first"}
    assert await site.restored() == {"first", "second"}


def test_a_refused_key_is_reported_without_the_key(azure, monkeypatch):
    key = base64.b64encode(b"wrong-secret").decode()
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", key)
    with pytest.raises(StoreUnavailable, match="403") as refused:
        open_store(azure).create("key", b"")
    assert key not in str(refused.value)
