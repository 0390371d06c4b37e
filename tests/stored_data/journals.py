"""Journals that earlier releases of the SDK have written: ``python -m tests.stored_data.journals NAME...``.

A name is a key of `PROGRAMS`, "-" and a version. Its archive holds files as ``holdfast invocations export`` writes
them. The name ``bank-0.5.0`` stands for a database with the rows of transaction steps, which is kept as SQL.
The script runs by hand, and needs the git history. The tests need only what it has recorded.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.processes import ROOT
from holdfast_proto import admin_pb2
from tests.agents.offline import OFFLINE
from tests.stored_data.archives import pack
from tests.stored_data.sdk_releases import COMMITS, SDK_RECORDINGS, archive_of, make_anonymous
from tests.system.harness.releases import code_of

PROGRAMS = {
    "programs": "tests.sdk.differential.recording",
    "agents": "tests.agents.differential.runs",
    "typed": "tests.agents.differential.typed_runs",
    "chats": "tests.agents.differential.chat_journals",
}
"""The modules that write journals into a directory."""


def journals_of(name: str) -> dict[str, admin_pb2.InvocationDetail]:
    """Return a recording's journals, by the names of their files without the suffix."""
    with tarfile.open(archive_of(f"journals-{name}")) as archive:
        files = {Path(each.name).stem: archive.extractfile(each).read() for each in archive}
    return {stem: admin_pb2.InvocationDetail.FromString(content) for stem, content in files.items()}


def record(name: str, directory: Path) -> None:
    def run(module: str, *arguments: Path | str) -> bytes:
        return subprocess.check_output([sys.executable, "-m", module, *arguments], cwd=ROOT, env=environment)

    program, version = name.split("-")
    make_anonymous(directory)
    paths = [str(directory), *code_of(COMMITS[version], directory)]
    environment = os.environ | OFFLINE | {"PYTHONPATH": os.pathsep.join(paths)}
    if program == "bank":
        dump = run("tests.sdk.transactions.django_bank", directory / "bank.db", "first_half")
        (SDK_RECORDINGS / f"{name}.sql").write_bytes(dump)
    else:
        (written := directory / "journals").mkdir()
        run(PROGRAMS[program], written)
        pack(written, [file.name for file in written.iterdir()], archive_of(f"journals-{name}"))


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        with TemporaryDirectory() as folder:
            record(argument, Path(folder))
