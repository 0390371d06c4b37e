"""buildah builds deploy/docker/Dockerfile unchanged, and the image's node and health check run as the image's user.

No registry is asked. The base image is a stand-in made of Debian and conda-forge's Python, which, like the real one,
has no compiler. Its pip takes the packages from a folder, and every command runs in a network of its own.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import trustme

from holdfast_proto.version import VERSION
from tests.toolbox.dockerfile import instruction
from tests.tools import ROOT, tool

SECONDS_MAX = 1500
pytestmark = [pytest.mark.long, pytest.mark.timeout(SECONDS_MAX)]


class Buildah:
    """Keeps its images in a folder. With plain copies and a chroot, it needs no container runtime."""

    def __init__(self, folder: Path) -> None:
        storage = ("--storage-driver", "vfs", "--root", folder / "images", "--runroot", folder / "state")
        self._command = (tool("buildah"), *storage)

    def __call__(self, *arguments: str | Path) -> str:
        network = ("unshare", "--net", "sh", "-c", f'{tool("ip")} link set lo up && exec "$@"', "sh")
        as_root = (*self._command, "unshare", "--") if os.geteuid() else ()
        command = (*as_root, *network, *self._command, *arguments)
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
        assert done.returncode == 0, f"buildah {arguments[0]} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def run(self, container: str, *command: str, volume: str | None = None) -> str:
        return self(
            "run", "--isolation", "chroot", *(("--volume", volume) if volume else ()), container, "--", *command
        )


@pytest.fixture
def buildah(tmp_path):
    buildah = Buildah(tmp_path)
    base = buildah("from", "scratch")
    buildah("add", base, tool("base-debian"), "/")
    buildah("copy", base, tool("base-python"), "/usr/local")
    buildah("copy", base, tool("base-packages"), "/packages")
    variables = ("PATH=/usr/local/bin:/usr/sbin:/usr/bin", "PIP_NO_INDEX=true", "PIP_FIND_LINKS=/packages")
    buildah("config", *(f"--env={each}" for each in variables), base)
    buildah("commit", "--rm", base, instruction(r"^FROM (\S+)"))
    yield buildah
    buildah("rm", "--all")
    buildah("rmi", "--all", "--force")


def write_given_files(folder: Path) -> None:
    authority = trustme.CA()
    node = authority.issue_cert("localhost", "127.0.0.1")
    folder.mkdir()
    authority.cert_pem.write_to_path(folder / "ca.crt")
    node.cert_chain_pems[0].write_to_path(folder / "node.crt")
    node.private_key_pem.write_to_path(folder / "node.key")
    shutil.copy(Path(__file__).with_name("inside.py"), folder)
    for path in (folder, *folder.iterdir()):
        path.chmod(0o755)


def test_the_image_builds_and_serves_as_its_user(buildah, tmp_path):
    options = ("--isolation", "chroot", "--pull-never", "--format", "docker")  # The default format has no health check.
    buildah("build", *options, "--file", "deploy/docker/Dockerfile", "--tag", "holdfast", ".")
    config = json.loads(buildah("inspect", "--type", "image", "holdfast"))["Docker"]["config"]
    container = buildah("from", "--pull-never", "holdfast")
    assert buildah.run(container, *config["Entrypoint"], "--version").startswith(f"holdfast {VERSION} ")

    write_given_files(given := tmp_path / "given")
    seen = buildah.run(container, "python", "/given/inside.py", json.dumps(config), volume=f"{given}:/given:ro")
    assert json.loads(seen) == {
        "user": 10001,
        "can change the program": False,
        "health without a node": 1,
        "start without security": 2,
        "insecure": {"total": "1", "exit code": 0},
        "secured": {"total": "2", "exit code": 0},
        "keeps data in the volume": True,
    }
