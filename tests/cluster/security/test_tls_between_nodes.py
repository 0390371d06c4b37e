"""Nodes connect only to nodes with a valid certificate, and log the reason for a refusal once."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest
from msgspec.structs import replace

from holdfast_log.network.hello import Hello
from holdfast_log.network.messages import Parcel
from holdfast_log.network.transport import TransportOptions
from holdfast_log.network.transport_grpc import GrpcTransport
from holdfast_log.network.transport_network import NetworkTransport
from holdfast_log.network.transport_tcp import TcpTransport
from holdfast_log.runtime.tls import Tls, TlsError, TlsFiles
from tests.cluster.security.certificates import DAY, Authority
from tests.waiting import until

OPTIONS = TransportOptions(redial_seconds_min=0.01, redial_seconds_max=0.05)
KINDS = [TcpTransport, GrpcTransport]
Change = Callable[[Authority, Path], TlsFiles | None]


class PeerRecorder:
    def __init__(self) -> None:
        self.connected: list[str] = []

    def on_connected(self, peer: Hello) -> None:
        self.connected.append(peer.node)

    def on_disconnected(self, peer: str) -> None:
        self.connected.remove(peer)

    def on_messages(self, peer: str, parcels: Sequence[Parcel]) -> None: ...
    def on_dropped(self, peer: str, groups: Sequence[int]) -> None: ...


@asynccontextmanager
async def pair(
    kind: type[NetworkTransport], dialler: TlsFiles | None, listener: TlsFiles | None
) -> AsyncIterator[tuple[PeerRecorder, PeerRecorder]]:
    """Node a dials node b."""
    a = kind("c", "a", options=OPTIONS, tls=Tls(dialler) if dialler else None)
    b = kind("c", "b", options=OPTIONS, tls=Tls(listener) if listener else None)
    recorders = PeerRecorder(), PeerRecorder()
    a.connect("b", f"127.0.0.1:{await b.listen('127.0.0.1')}")
    await a.listen("127.0.0.1")
    b.start(recorders[1], b"b")
    a.start(recorders[0], b"a")
    try:
        yield recorders
    finally:
        await asyncio.gather(a.close(), b.close())


@pytest.mark.parametrize("kind", KINDS)
async def test_nodes_of_one_authority_connect(kind: type[NetworkTransport], tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    async with pair(kind, authority.files("a"), authority.files("x", "b")) as (a, b):
        await until(lambda: a.connected == ["b"] and b.connected == ["a"])


def of_another_authority(_: Authority, directory: Path) -> TlsFiles:
    return replace(Authority(directory, "other").files("a"), ca=str(directory / "ca.pem"))


WRONG: dict[str, tuple[Change, str]] = {
    "expired": (lambda ca, _: ca.files("a", begins_in=-2 * DAY, ends_in=-DAY), "certificate has expired"),
    "not yet valid": (lambda ca, _: ca.files("a", begins_in=DAY, ends_in=2 * DAY), "certificate is not yet valid"),
    "wrong authority": (of_another_authority, "its certificate is refused: unable to get local issuer certificate"),
    "wrong name": (lambda ca, _: ca.files("c", "d"), "node 'a' presented a certificate for c, d"),
    "no certificate": (lambda ca, _: TlsFiles(ca=ca.file), "it presented no certificate"),
    "plaintext": (lambda *_: None, "it does not speak TLS"),
}


@pytest.mark.parametrize("what", WRONG)
async def test_a_dialling_node_with_a_bad_certificate_is_refused(
    what: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    change, words = WRONG[what]
    authority = Authority(tmp_path)
    async with pair(TcpTransport, change(authority, tmp_path), authority.files("b")) as (a, b):
        await until(lambda: words in caplog.text)
        await asyncio.sleep(0.2)  # The dialler retries meanwhile.
        assert (a.connected, b.connected) == ([], [])
    assert caplog.text.count(words) == 1


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("what", sorted(set(WRONG) - {"no certificate"}))  # A listener always has one.
async def test_a_listening_node_with_a_bad_certificate_is_refused(
    kind: type[NetworkTransport], what: str, tmp_path: Path
) -> None:
    """The dialling node must detect the problem."""
    change, _ = WRONG[what]
    authority = Authority(tmp_path)
    async with pair(kind, authority.files("a"), change(authority, tmp_path)) as (a, b):
        await asyncio.sleep(0.3)
        assert (a.connected, b.connected) == ([], [])


@pytest.mark.parametrize("kind", KINDS)
async def test_changed_files_apply_to_the_next_connection(kind: type[NetworkTransport], tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    expired = authority.files("a", begins_in=-2 * DAY, ends_in=-DAY, into="node-a")
    async with pair(kind, expired, authority.files("b")) as (a, b):
        await asyncio.sleep(0.2)
        assert a.connected == []
        authority.files("a", into="node-a")
        await until(lambda: a.connected == ["b"] and b.connected == ["a"])


async def test_an_authority_that_is_no_longer_listed_is_no_longer_trusted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = Authority(tmp_path), Authority(tmp_path, "new")
    listener = replace(old.files("b"), ca=shutil.copy(old.file, f"{tmp_path}/trusted.pem"))
    async with pair(TcpTransport, old.files("a"), listener) as (a, b):
        await until(lambda: a.connected == ["b"])
        os.replace(new.file, listener.ca)
        async with pair(TcpTransport, old.files("a"), listener) as (late, _):
            await until(lambda: "its certificate is refused: self-signed certificate in" in caplog.text)
            assert late.connected == []
        assert (a.connected, b.connected) == (["b"], ["a"]), "an established connection stays open"


async def test_the_authority_is_rotated_in_three_rounds_without_losing_a_connection(tmp_path: Path) -> None:
    """Follows docs/operations/runbook.md. The nodes connect again after each change."""
    old, new = Authority(tmp_path), Authority(tmp_path, "new")
    nodes = [
        replace(old.files(name, into=name), ca=shutil.copy(old.file, f"{tmp_path}/{name}-ca.pem")) for name in "ab"
    ]

    async def meet() -> None:
        async with pair(TcpTransport, *nodes) as (a, b):
            await until(lambda: a.connected == ["b"] and b.connected == ["a"])

    def trust(node: TlsFiles, *authorities: Authority) -> None:
        Path(node.ca).write_bytes(b"".join(Path(each.file).read_bytes() for each in authorities))

    rounds: list[Callable[[str, TlsFiles], object]] = [
        lambda name, node: trust(node, old, new),
        lambda name, node: new.files(name, into=name),
        lambda name, node: trust(node, new),
    ]
    for change in rounds:
        for name, node in zip("ab", nodes, strict=True):
            change(name, node)
            await meet()  # They also connect while only one of them has changed.


def test_a_half_replaced_pair_of_files_changes_nothing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    files = Authority(tmp_path).files("a")
    tls = Tls(files)
    before = tls.material
    os.replace(Authority(tmp_path, "new").files("a").key, files.key)
    assert tls.material is before
    assert tls.material is before
    assert caplog.text.count("stays in use") == 1


@pytest.mark.parametrize("year", [2031, 2049, 2050, 2149])
def test_the_expiry_of_a_certificate_is_parsed(year: int, tmp_path: Path) -> None:
    """X.509 encodes times differently from 2050 on."""
    end = datetime(year, 5, 17, 12, 30, tzinfo=UTC)
    files = Authority(tmp_path).files("a", ends_in=end - datetime.now(UTC))
    assert abs(Tls(files).material.expires_at - end.timestamp()) < 5


def test_unusable_files_are_reported(tmp_path: Path) -> None:
    good = Authority(tmp_path).files("a")
    with pytest.raises(TlsError, match="absent can't be read: No such file"):
        Tls(replace(good, key=str(tmp_path / "absent")))
    with pytest.raises(TlsError, match="are not a certificate and its key"):
        Tls(replace(good, certificate=good.ca))
    with pytest.raises(TlsError, match="holds no certificate"):
        Tls(replace(good, ca=good.key))
