"""The uploader and the restore against a real S3 server, with a network that fails in between."""

import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast_cluster.core.backup import snapshot_sources
from holdfast_cluster.core.backup.archive import open_store
from holdfast_cluster.core.backup.object_store import BadObject, StoreUnavailable
from tests.cluster.backup.site import Site, flush, shorten_retries, write
from tests.system.backup.faulty_proxy import Fault, faulty_proxy

pytestmark = pytest.mark.slow

OBJECT_KINDS = ("manifest", "log", "parts", "snapshots")


@pytest.mark.long
async def test_interrupted_uploads_and_downloads_lose_and_damage_nothing(s3, tmp_path, monkeypatch):
    shorten_retries(monkeypatch)
    monkeypatch.setattr(snapshot_sources, "PART_BYTES", 64 * 1024)
    site, rng, names = Site(tmp_path, s3), random.Random(1), {"first", "second", "third"}
    with faulty_proxy(os.environ["AWS_ENDPOINT_URL"]) as proxy:
        monkeypatch.setenv("AWS_ENDPOINT_URL", proxy.url)
        proxy.plan("PUT", OBJECT_KINDS, [Fault.HALF_REQUEST, Fault.LOST_RESPONSE])
        async with site.node() as node:
            await flush(node)
            assert not proxy.planned
            for name, fault in zip(sorted(names), Fault, strict=True):
                proxy.plan("PUT", ["log"], [fault])
                await write(node, name, rng.randbytes(100_000))
                await flush(node)
                assert not proxy.planned
            assert node.backup.shared.gaps == 0

        # A restore may fail for each fault, but must not mistake an interrupted download for a damaged object.
        faults = [Fault.LOST_RESPONSE, Fault.HALF_RESPONSE]
        proxy.plan("GET", OBJECT_KINDS, faults)
        for _ in range(len(OBJECT_KINDS) * len(faults) + 1):
            result = await site.restore("--dry-run", "--set", "log.segment_size=1MiB")
            assert "damaged" not in result.output
            if result.exit_code == 0:
                break
        assert (result.exit_code, proxy.planned) == (0, []), result.output
        verified = await site.run("backup", "verify", site.url, "--all")
        assert verified.exit_code == 0, verified.output
        assert await site.restored() == names


@pytest.mark.parametrize("kind", ["folder", "s3", "azure"])
def test_a_store_never_overwrites_and_lists_in_order(kind, request):
    store = open_store(request.getfixturevalue(kind))
    store.prepare()
    with ThreadPoolExecutor(4) as pool:
        created = list(pool.map(lambda number: store.create("log/2", b"%d" % number), range(4)))
    assert created.count(True) == 1
    assert store.read("log/2", 1) == b"%d" % created.index(True)
    assert all(store.create(key, b"four") for key in ("log/3", "log/1", "logs/9"))
    assert list(store.objects("log", after="log/1")) == [("log/2", 1), ("log/3", 4)]
    assert {"log", "logs"} <= set(store.folders())
    with pytest.raises(BadObject, match="log/3 has 4 bytes"):
        store.read("log/3", 3)
    store.delete(["log/3", "log/4"])
    with pytest.raises(BadObject, match="log/3 is missing"):
        store.read("log/3", 4)


def test_refused_credentials_are_reported_without_the_secret(s3, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-secret")
    with pytest.raises(StoreUnavailable, match="403") as refused:
        open_store(s3).create("key", b"")
    assert "wrong-secret" not in str(refused.value)
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(StoreUnavailable, match="credentials"):
        open_store(s3).create("key", b"")
