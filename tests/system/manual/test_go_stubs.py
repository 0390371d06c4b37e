"""The manual's commands generate Go stubs that build and can call a node. They download modules from Go's proxy."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster.real_node import start_node
from tests.system.runbook.text import Section
from tests.tools import tool

pytestmark = [pytest.mark.long, pytest.mark.needs("go"), pytest.mark.timeout(1_200)]

MODULE = "module example.com/ops\n\ngo 1.23\n\nrequire google.golang.org/grpc v1.72.0\n"
CLIENT = """
package main

import (
    "context"
    "fmt"
    "os"

    "example.com/ops/holdfast/NAME"
    "google.golang.org/grpc"
    "google.golang.org/grpc/credentials/insecure"
)

func main() {
    connection, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
    if err != nil {
        panic(err)
    }
    status, err := NAME.NewAdminClient(connection).GetStatus(context.Background(), &NAME.GetStatusRequest{})
    if err != nil {
        panic(err)
    }
    fmt.Print(status.Node)
}
"""


@pytest.mark.parametrize("suffix", ["pb", "v1"], ids=["as printed", "with a client's own mappings"])
def test_a_go_client_reads_the_status(suffix: str, tmp_path: Path) -> None:
    """The option go_package would rename the packages of a client that maps the files itself."""
    module = tmp_path / "ops"
    module.mkdir()
    (module / "go.mod").write_text(MODULE)
    (module / "main.go").write_text(CLIENT.replace("NAME", f"admin{suffix}"))
    [commands] = Section("Go stubs", "docs/reference/admin-api.md").blocks
    folders = (tmp_path / "bin", Path(tool("go")).parent, Path(sys.executable).parent, os.environ["PATH"])
    variables = {"PATH": os.pathsep.join(map(str, folders)), "GOBIN": str(folders[0]), "CGO_ENABLED": "0"}
    script = commands.replace("${name}pb", "${name}" + suffix) + "go build -buildvcs=false -o client ."
    subprocess.run(["bash", "-euc", script], cwd=module, env=os.environ | variables, check=True)
    node = start_node(tmp_path)
    try:
        assert subprocess.check_output([module / "client", node.address], text=True, timeout=60) == "node-1"
    finally:
        node.process.stop()
