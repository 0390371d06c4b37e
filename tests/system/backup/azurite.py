"""An Azure Blob Storage server on loopback, with a dummy key: Azurite, which `make tools` installs from npm."""

import base64
import hmac
from contextlib import closing, contextmanager
from email.utils import formatdate
from http.client import HTTPConnection
from pathlib import Path

from benchmarks.harness.processes import Process, free_ports
from tests.tools import tool
from tests.waiting import eventually

ACCOUNT, KEY, CONTAINER = "account", b"dummy", "backups"


@contextmanager
def azure_server(directory: Path):
    """Yield the environment variables with which a client reaches the server, and no other."""
    port, key = free_ports(1), base64.b64encode(KEY).decode()
    command = [tool("azurite"), "--blobHost", "127.0.0.1", "--blobPort", str(port)]
    command += ["--inMemoryPersistence", "--silent", "--disableTelemetry"]
    process = Process(
        "azurite", command, directory / "azurite.log", {"AZURITE_ACCOUNTS": f"{ACCOUNT}:{key}"}, directory
    )
    process.start()
    try:
        eventually(lambda: _create_container(port), "Azurite has a container", 180, process=process)
        yield {
            "AZURE_STORAGE_ENDPOINT": f"http://127.0.0.1:{port}/{ACCOUNT}",
            "AZURE_STORAGE_ACCOUNT_NAME": ACCOUNT,
            "AZURE_STORAGE_ACCOUNT_KEY": key,
            "AZURE_MSI_ENDPOINT": f"http://127.0.0.1:{port}/no-identity",
        }
    finally:
        process.kill()


def _create_container(port: int) -> bool:
    """Send one request that is signed with the shared key, which saves a dependency on Azure's SDK."""
    path, headers = f"/{ACCOUNT}/{CONTAINER}", {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    standard_headers = [""] * 11
    lines = ["PUT", *standard_headers, *map(":".join, headers.items()), f"/{ACCOUNT}{path}", "restype:container"]
    signature = base64.b64encode(hmac.digest(KEY, "\n".join(lines).encode(), "sha256")).decode()
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        try:
            connection.request(
                "PUT",
                f"{path}?restype=container",
                headers=headers | {"Authorization": f"SharedKey {ACCOUNT}:{signature}"},
            )
        except ConnectionRefusedError:
            return False
        response = connection.getresponse()
        assert response.status == 201, response.read()
    return True
