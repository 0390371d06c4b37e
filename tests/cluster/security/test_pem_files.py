"""Every reader of certificates and keys takes the same files, and names the same causes."""

from __future__ import annotations

import asyncio
import os
import re
from codecs import BOM_UTF8
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest

from holdfast import Certificate, Credentials
from holdfast._client.channels import Channels
from holdfast._serving.worker.dialer import Dialer, parse_addresses
from holdfast.errors import DefinitionError
from holdfast_cluster.core.security.sign_on.oauth import ProviderApi
from holdfast_log.runtime import tls_grpc
from holdfast_log.runtime.tls import Tls, TlsFiles
from holdfast_partition_processor.endpoints.http.request_identity import RequestIdentity, make_key, public_key
from holdfast_proto.tls import client_context
from tests.cluster.real_node import run_cli
from tests.cluster.security.certificates import Authority
from tests.waiting import SECONDS_MAX

Form = Callable[[bytes], bytes]
USABLE: dict[str, Form] = {
    "accents in UTF-8": lambda pem: "Autorité\n========\n".encode() + pem,
    "accents in Latin-1": lambda pem: "# Autorité\n".encode("latin-1") + pem,
    "from Windows": lambda pem: BOM_UTF8 + pem.replace(b"\n", b"\r\n"),
}
UNUSABLE: dict[str, tuple[Form, str]] = {
    "UTF-16": (lambda pem: pem.decode().encode("utf-16"), "is DER or UTF-16"),
    "appended UTF-16": (lambda pem: pem + pem.decode().encode("utf-16-le"), "is DER or UTF-16"),
    "empty": (lambda pem: b"", "holds no"),
    "cut off": (lambda pem: pem[:100], "holds no"),
}


def saved(form: Form, *paths: str) -> None:
    for path in map(Path, paths):
        path.write_bytes(form(path.read_bytes()))


def joined(bundle: Path, *paths: str) -> str:
    bundle.write_bytes(b"".join(Path(path).read_bytes() for path in paths))
    return str(bundle)


async def is_reached(channel: grpc.aio.Channel) -> bool:
    with pytest.raises(grpc.aio.AioRpcError) as answer:
        await channel.unary_unary("/absent/Method", request_serializer=bytes, response_deserializer=bytes)(
            b"", timeout=SECONDS_MAX
        )
    await channel.close()
    return answer.value.code() is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize("form", USABLE.values(), ids=USABLE.keys())
@pytest.mark.parametrize("served_by", ["node", "endpoint"])
async def test_each_client_and_server_takes_the_file(tmp_path: Path, form: Form, served_by: str) -> None:
    files = Authority(tmp_path).files("127.0.0.1")
    saved(form, files.certificate, files.key, files.ca)
    saved(form, other := Authority(tmp_path, "other").file)
    bundle = joined(tmp_path / "bundle.pem", other, files.ca)
    own, endpoint = Tls(TlsFiles(files.certificate, files.key)), Certificate(files.certificate, files.key)
    endpoint.context()
    server = grpc.aio.server()
    credentials = tls_grpc.server_credentials(own) if served_by == "node" else endpoint.credentials()
    address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', credentials)}"
    await server.start()
    try:
        for target in (address, f"{address},{address}"):  # grpcio dials the first, and Python's ssl the second.
            assert await is_reached(Channels(target, [], Credentials(bundle)).open_target())
        assert await is_reached(grpc.aio.secure_channel(address, tls_grpc.channel_credentials(Tls(files))))
        (await Dialer(parse_addresses(address), Credentials(bundle)).connect(address, SECONDS_MAX)).close()
        command = await asyncio.to_thread(run_cli, "log", "read", "--address", address, "--ca", bundle)
        assert "Method not found" in command.err, command.err
    finally:
        await server.stop(0)


@pytest.mark.parametrize(("form", "cause"), UNUSABLE.values(), ids=UNUSABLE.keys())
def test_each_reader_names_an_unusable_file_and_the_cause(tmp_path: Path, form: Form, cause: str) -> None:
    good, bad = Authority(tmp_path).files("a"), Authority(tmp_path, "bad").files("b")
    (identity := tmp_path / "identity.pem").write_bytes(make_key())
    saved(form, bad.certificate, bad.key, bad.ca, str(identity))
    readers: list[tuple[str, Callable[[], object]]] = [
        (bad.ca, lambda: Channels("127.0.0.1:1", [], Credentials(bad.ca))),
        (bad.ca, lambda: Dialer(parse_addresses("127.0.0.1:1"), Credentials(bad.ca))),
        (bad.ca, lambda: client_context(bad.ca)),
        (bad.ca, lambda: ProviderApi("https://127.0.0.1:1", bad.ca)),
        (bad.ca, lambda: Tls(TlsFiles(ca=bad.ca))),
        (bad.ca, Certificate(good.certificate, good.key, bad.ca).context),
        (bad.ca, Certificate(good.certificate, good.key, bad.ca).credentials),
        (bad.certificate, lambda: Tls(TlsFiles(bad.certificate, good.key))),
        (bad.key, lambda: Tls(TlsFiles(good.certificate, bad.key))),
        (bad.key, Certificate(good.certificate, bad.key).context),
        (str(identity), lambda: RequestIdentity(str(identity))),
    ]
    for path, read in readers:
        with pytest.raises((OSError, DefinitionError), match=re.escape(f"{path} {cause}")):
            read()
    command = run_cli("status", "--address", "127.0.0.1:1", "--ca", bad.ca)
    assert (command.code, f"{bad.ca} {cause}" in command.err) == (2, True), command.err


@pytest.mark.parametrize("form", USABLE.values(), ids=USABLE.keys())
def test_an_identity_key_keeps_its_name(tmp_path: Path, form: Form) -> None:
    key, path = make_key(), tmp_path / "identity.pem"
    path.write_bytes(form(key))
    assert RequestIdentity(str(path)).public_key == run_cli("identity", str(path)).out.strip() == public_key(key, "")


@pytest.mark.parametrize("form", USABLE.values(), ids=USABLE.keys())
def test_authorities_may_come_from_a_pipe(tmp_path: Path, form: Form) -> None:
    """As in ``HOLDFAST_CA=<(command)``."""
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as pipe:
            pipe.write(form(Path(Authority(tmp_path).file).read_bytes()))
        assert len(client_context(f"/dev/fd/{reading}").get_ca_certs()) == 1


def test_a_final_nul_is_no_sign_of_utf_16(tmp_path: Path) -> None:
    saved(lambda pem: pem + b"\0", ca := Authority(tmp_path).file)
    assert len(client_context(ca).get_ca_certs()) == 1
