"""The manual's ways to register an app through the admin service, with and without TLS and tokens."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast import Client, Context, Credentials, Endpoint, Service
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.security.tokens import digest
from holdfast_cluster.node.node import Node
from tests.cluster.security.certificates import Authority
from tests.repository.documents import Block, blocks
from tests.tools import ROOT, tool

EXAMPLES = [block for block in blocks(ROOT / "docs/reference/admin-api.md") if "RegisterDeployment" in block.text]
TOKEN = "hf_operator_" + "x" * 43
greeter = Service("greeter")


@greeter.handler
async def greet(ctx: Context, name: str) -> str:
    return f"Hello {name}"


def is_secure(block: Block) -> bool:
    return "ca.crt" in block.text


def secure(directory: Path) -> dict[str, str]:
    """Write the files of a node with TLS and one token, and return its settings."""
    tls = Authority(directory).files("localhost")
    shutil.copy(tls.ca, directory / "ca.crt")
    (directory / "tokens.toml").write_text(f'[operator]\nrole = "operator"\nsha256 = "{digest(TOKEN)}"\n')
    return {
        "HOLDFAST_SECURITY_CERTIFICATE": tls.certificate,
        "HOLDFAST_SECURITY_KEY": tls.key,
        "HOLDFAST_SECURITY_TOKENS": f"{directory}/tokens.toml",
    }


def run(block: Block, text: str, directory: Path) -> str:
    path = str(Path(tool("grpcurl")).parent) if block.language == "sh" else ""
    command = ["/bin/sh", "-ec", text] if block.language == "sh" else [sys.executable, "-c", text]
    environment = {"PATH": path or os.defpath, "HOLDFAST_TOKEN": TOKEN}
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("language", ["sh", "python"])
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "secure"])
async def test_an_example_registers_an_app_that_can_then_be_called(
    language: str, has_tls: bool, tmp_path: Path
) -> None:
    [block] = [each for each in EXAMPLES if (each.language, is_secure(each)) == (language, has_tls)]
    settings = {"HOLDFAST_NODE_DATA_DIR": f"{tmp_path}/data", "HOLDFAST_LISTEN_PORT_BASE": "0"}
    node = await Node.start(load(env=settings | (secure(tmp_path) if has_tls else {})))
    try:
        address = f"localhost:{node.grpc.port}"
        async with Endpoint([greeter]).running("127.0.0.1:0") as port:
            text = block.text.replace("localhost:8081", address).replace(":9080", f":{port}")
            for outcome in ("CREATED", "UNCHANGED"):
                assert outcome in await asyncio.to_thread(run, block, text, tmp_path)
            credentials = Credentials(f"{tmp_path}/ca.crt", TOKEN) if has_tls else Credentials()
            async with Client(address, credentials=credentials) as client:
                assert await client.call(greet, "Ada") == "Hello Ada"
    finally:
        await node.stop()
