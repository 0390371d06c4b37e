"""Runs the manual's commands and client programs against a real node that serves the manual's handlers."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness import processes
from tests.repository.documents import DOCUMENTS, Block, blocks, handlers, output_of
from tests.system.harness.site import Site
from tests.waiting import eventually

pytestmark = pytest.mark.slow

SERVE = """
if __name__ == "__main__":
    from holdfast import Service, VirtualObject, Workflow, serve
    serve([thing for thing in list(globals().values()) if isinstance(thing, Service | VirtualObject | Workflow)])
"""
BLOCK_SECONDS_MAX = 60


def runnable(document: Path) -> list[Block]:
    return [b for b in blocks(document) if b.mark == "client" or (b.language == "sh" and b.mark in ("", "until"))]


def with_its_needs(document: Path) -> object:
    words = {word for block in runnable(document) if block.language == "sh" for word in re.findall(r"\w+", block.text)}
    return pytest.param(document, id=document.name, marks=pytest.mark.needs(*sorted(words & {"curl", "openssl"})))


@pytest.mark.parametrize("document", [with_its_needs(d) for d in DOCUMENTS if runnable(d)])
def test_commands_and_programs_of_a_document(document: Path, site: Site, tmp_path: Path) -> None:
    work = tmp_path / "work"
    work.mkdir()
    background = start(document, site, work)
    printed = ""
    of_engines = [output_of(block) for block in blocks(document) if block.mark == "engine"]
    try:
        for block in blocks(document):
            if block.mark == "edit":
                edit(block, work)
            elif block.mark == "until":
                repeat(block, site, work)
            elif block in runnable(document):
                printed = run(block, site, work, handlers(document))
            elif block.mark == "output" and block not in of_engines:
                assert "".join(printed.split()) == "".join(block.text.split()), block.place
    finally:
        for process in background:
            process.stop()


def start(document: Path, site: Site, work: Path) -> list[processes.Process]:
    """Start a node and the document's handlers, with the document's own background commands if it has any. Return the
    processes of those commands.
    """
    for block in blocks(document):
        if block.mark == "file":
            (work / block.argument).write_text(block.text)
    started = []
    for block in blocks(document):
        if block.mark == "background" and not is_worker(block):
            command = [*block.text.replace("$PWD", str(work)).split(), "--port-base", str(site.port)]
            command[0] = str(Path(sys.executable).with_name(command[0]))
            process = processes.Process("background", command, work / "background.log", cwd=work)
            process.start()
            started.append(process)
            processes.wait_until_healthy(process, site.port, services=1)
    if not started:
        site.start_node()
        if handlers(document):
            (work / "handlers.py").write_text(handlers(document) + SERVE)
            site.start_endpoint(str(work / "handlers.py"))
    for block in filter(is_worker, blocks(document)):
        variables, rest = block.text.replace(":8081", f":{site.port + 1}").split(" python ")
        environment, arguments = dict(each.split("=") for each in variables.split()), rest.split()
        process = processes.Process("worker", [sys.executable, *arguments], work / "worker.log", environment, work)
        process.start()
        started.append(process)
        processes.wait_until_healthy(process, site.port, services=1)
    return started


def is_worker(block: Block) -> bool:
    """Return whether the block is ``HOLDFAST_CONNECT=ADDRESS [VARIABLE=VALUE ...] python ARGUMENTS``."""
    return block.mark == "background" and block.text.startswith("HOLDFAST_CONNECT=")


def edit(block: Block, work: Path) -> None:
    """Apply the block's diff to its file, and wait until ``holdfast dev`` serves the new code."""

    def lines(sign: str) -> str:
        return "".join(line[1:] for line in block.text.splitlines(keepends=True) if line[0] in (sign, " "))

    def starts() -> int:
        return (work / "background.log").read_text().count(f"{block.argument} serves")

    file, before = work / block.argument, starts()
    assert lines("-") in file.read_text(), block.place
    file.write_text(file.read_text().replace(lines("-"), lines("+")))
    eventually(lambda: starts() > before, f"a reload of {block.argument}")


def repeat(block: Block, site: Site, work: Path) -> None:
    eventually(lambda: block.argument in run(block, site, work, ""), f"{block.argument} in the output of {block.place}")


def run(block: Block, site: Site, work: Path, handlers_text: str) -> str:
    """Run a block with the default ports replaced by those of the site, and return its output."""
    text = block.text
    for offset, port in enumerate((8080, 8081, 9070)):
        text = text.replace(f":{port}", f":{site.port + offset}")
    if block.language == "python":
        (work / "client.py").write_text(handlers_text + text)
        command = [sys.executable, "client.py"]
    else:
        command = ["bash", "-euo", "pipefail", "-c", text]
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOLDFAST_ADDRESS": f"127.0.0.1:{site.port + 1}",
    }
    ended = subprocess.run(
        command, cwd=work, env=environment, capture_output=True, text=True, timeout=BLOCK_SECONDS_MAX, check=False
    )
    assert ended.returncode == 0, f"{block.place} ended with {ended.returncode}:\n{ended.stdout}\n{ended.stderr}"
    return ended.stdout
